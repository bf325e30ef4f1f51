"""Judges the manual's promises by what clients see. It imports nothing else of dynamo_ray.

The checkers cite the promises by the names that docs/internals/invariants.md#promises gives them.
"""
