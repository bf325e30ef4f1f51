"""Per-user files that record where clusters are, and how their members exited."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "files", "lookup", "locks")
