"""Moved to dynamo_ray.add_ons.langgraph.items."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
