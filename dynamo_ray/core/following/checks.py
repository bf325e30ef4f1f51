"""Moved to dynamo_ray.core.autoscaling.checks."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
