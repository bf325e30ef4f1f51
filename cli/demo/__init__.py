"""The commands `demo` and `sim`."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "demo")
