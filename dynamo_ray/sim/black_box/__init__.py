"""Judges the manual's promises by what clients see. It imports nothing else of dynamo_ray."""
