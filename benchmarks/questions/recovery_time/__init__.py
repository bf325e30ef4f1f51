"""Measures how long a cluster takes to recover, and what a client notices meanwhile."""
