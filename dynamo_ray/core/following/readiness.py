"""Moved to dynamo_ray.core.autoscaling.readiness."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
