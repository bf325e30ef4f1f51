"""The faults, membership changes and upgrades of a simulated run."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "schedule")
