"""Moved to dynamo_ray.core.autoscaling.journal."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
