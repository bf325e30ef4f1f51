"""Per-user files that record where clusters are, and how their members exited."""
