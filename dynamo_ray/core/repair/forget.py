"""Moved to dynamo_ray.core.tombstones.local_steps."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
