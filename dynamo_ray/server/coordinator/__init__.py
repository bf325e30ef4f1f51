"""The coordinator's server, which does the I/O for core/coordination/."""
