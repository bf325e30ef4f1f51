"""The blocking client, which wraps the asynchronous one."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "client")
