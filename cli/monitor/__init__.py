"""The commands that show a cluster's status, logs and metrics."""
