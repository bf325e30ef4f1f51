"""Background work on a node's data: anti-entropy, transfers, rebuilds and tombstone removal."""
