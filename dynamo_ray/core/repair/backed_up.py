"""Moved to dynamo_ray.core.tombstones.backed_up."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
