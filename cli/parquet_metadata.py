"""The earlier name of `dynamo_ray.rows.parquet_metadata`."""

from dynamo_ray.rows.parquet_metadata import *  # noqa: F403
