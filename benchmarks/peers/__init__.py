"""The stores and baselines that dynamo_ray is compared with."""
