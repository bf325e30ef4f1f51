"""Moved to dynamo_ray.actors.calls.replies."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
