"""The logic of `first_seen` deduplication: a replicated log of seen keys, and an index over it."""
