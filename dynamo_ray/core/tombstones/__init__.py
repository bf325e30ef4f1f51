"""Tombstone collection: removes deleted and expired keys, once no older copy can come back."""
