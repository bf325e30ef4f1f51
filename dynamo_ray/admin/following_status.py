"""Moved to dynamo_ray.admin.autoscaling_status."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
