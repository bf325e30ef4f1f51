"""Access to a running cluster: the change of its secret."""
