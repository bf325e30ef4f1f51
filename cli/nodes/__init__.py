"""The commands that change storage nodes, coordinators and the ring."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "node")
