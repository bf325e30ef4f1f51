"""Moved to dynamo_ray.core.coordination.base_coordinator."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
