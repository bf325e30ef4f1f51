"""What a running cluster keeps in Ray's key-value store, so that restarted members find it."""
