"""The commands `load` and `dump`, and their readers of file formats."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "load", "dump")
