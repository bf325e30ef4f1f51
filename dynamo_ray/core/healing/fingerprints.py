"""Moved to dynamo_ray.core.exact_repair.fingerprints."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
