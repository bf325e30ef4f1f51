"""What exists only for earlier releases of dynamo_ray, and for other versions of Ray.

Importing these modules does not load Ray.
"""
