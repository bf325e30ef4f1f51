"""Compares dynamo_ray with Redis on the paper's workload, also across the death of a server."""
