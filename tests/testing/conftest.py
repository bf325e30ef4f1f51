"""Provides the plugin's fixture, also where its entry point is not installed."""

from dynamo_ray.testing.plugin import dynamo_ray_cluster  # noqa: F401
