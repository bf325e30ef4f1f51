"""Reads whole partitions and key ranges from their nodes, even while the owners change."""
