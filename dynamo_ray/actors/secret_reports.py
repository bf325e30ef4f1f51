"""Moved to dynamo_ray.actors.upgrading.secret_reports."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
