"""Moved to dynamo_ray.add_ons.first_seen.logic.keys."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
