"""The storage node's server, which does the I/O for core/node/."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "server")
