"""The earlier name of `dynamo_ray.rows.times`."""

from dynamo_ray.rows.times import *  # noqa: F403
