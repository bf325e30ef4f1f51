"""Cluster monitoring: one process polls all members and keeps the last hour of metrics."""
