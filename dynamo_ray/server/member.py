"""Moved to dynamo_ray.server.member_server."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
