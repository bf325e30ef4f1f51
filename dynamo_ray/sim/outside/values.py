"""Moved to dynamo_ray.sim.black_box.values."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
