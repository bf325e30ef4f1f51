"""Runs etcd on loopback for comparisons, with a client that needs little CPU time."""
