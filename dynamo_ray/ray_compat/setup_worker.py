"""Moved to dynamo_ray._compat.setup_worker."""

from dynamo_ray import _forward

__getattr__ = _forward(__name__)
