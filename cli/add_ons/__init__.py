"""The commands and output that belong to add-ons: the Redis port and shared values."""
