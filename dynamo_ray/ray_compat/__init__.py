"""Moved to dynamo_ray._compat."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
