"""Changes of a running cluster: of its nodes, machines, settings and release."""
