"""Benchmarks that compare dynamo_ray with minimal baselines and with other stores."""
