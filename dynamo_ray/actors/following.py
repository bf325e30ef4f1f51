"""Moved to dynamo_ray.actors.autoscaling.driver."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
