"""Partition transfer (Dynamo §4.9): moves a replica to a new owner while both nodes serve."""
