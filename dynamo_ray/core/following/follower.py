"""Moved to dynamo_ray.core.autoscaling.autoscaler."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
