"""The history of a simulated run, and the checkers that judge it."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "ordinary_keys")
