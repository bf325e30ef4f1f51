"""A client's exact (linearizable) keys, with waits and locks."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "api", "arguments", "writer")
