"""Compares dynamo_ray with Redis and etcd, also across the death of a server."""
