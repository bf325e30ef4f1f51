"""The earlier name of `dynamo_ray.rows.column_reader`."""

from dynamo_ray.rows.column_reader import *  # noqa: F403
