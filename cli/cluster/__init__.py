"""The commands that start, stop, list, configure, upgrade and delete clusters."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "start", "stop")
