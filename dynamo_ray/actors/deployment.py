"""Moved to dynamo_ray.actors.ray_state.deployment."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
