"""Moved to dynamo_ray.process.leftovers."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
