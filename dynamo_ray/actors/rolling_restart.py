"""Moved to dynamo_ray.actors.upgrading.rolling_restart."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
