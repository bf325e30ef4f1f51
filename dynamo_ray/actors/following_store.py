"""Moved to dynamo_ray.actors.autoscaling.records."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
