"""Moved to dynamo_ray.cluster.changing.autoscaling."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
