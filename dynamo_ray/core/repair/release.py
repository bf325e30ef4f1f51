"""Moved to dynamo_ray.core.transfer.confirmation."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
