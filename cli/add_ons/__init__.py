"""The commands and output for two add-ons: the Redis port, and shared values (CRDTs)."""
