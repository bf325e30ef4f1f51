"""Moved to dynamo_ray.actors.upgrading.release_check."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
