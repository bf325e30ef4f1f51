"""Moved to dynamo_ray.core.autoscaling.setting."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
