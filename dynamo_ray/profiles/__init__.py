"""Per-user files that record where clusters are, and how their members exited."""

from dynamo_ray._compat import moved

moved.keep_names(__name__, "files", "lookup", "locks")
