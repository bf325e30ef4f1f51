"""Moved to dynamo_ray.actors.calls.briefing."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
