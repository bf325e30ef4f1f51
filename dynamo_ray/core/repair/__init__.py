"""Background work on a node's data: anti-entropy, slot moves, rebuilds, tombstone removal."""
