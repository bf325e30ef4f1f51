"""Lua scripts of Redis clients, which run in separate processes."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "runner")
