"""What runs in a member's actor beside its server."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "server_thread")
