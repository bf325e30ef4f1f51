"""The commands that read, write, list and lock keys."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "get", "put", "delete")
