"""Moved to dynamo_ray._compat.ray_options."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
