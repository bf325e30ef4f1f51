"""Moved to dynamo_ray.core.exact_repair.validity."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
