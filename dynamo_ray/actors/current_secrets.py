"""Moved to dynamo_ray.actors.ray_state.current_secrets."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
