"""Moved to dynamo_ray.core.anti_entropy.base."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
