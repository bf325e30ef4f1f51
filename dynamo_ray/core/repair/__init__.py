"""Background work on a node's data: anti-entropy, slot transfers, rebuilds, tombstone removal."""
