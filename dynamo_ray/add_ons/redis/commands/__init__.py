"""The Redis commands, by family. table.py lists them."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "table")
