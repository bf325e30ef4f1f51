"""Moved to dynamo_ray.add_ons.redis.lua.script_commands."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
