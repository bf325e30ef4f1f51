"""Moved to dynamo_ray.actors.hosting.actor_stub."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
