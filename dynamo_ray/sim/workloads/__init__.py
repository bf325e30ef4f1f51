"""The clients of a simulated run, and their random operations."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "ordinary_keys")
