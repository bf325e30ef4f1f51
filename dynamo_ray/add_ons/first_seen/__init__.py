"""`exact.first_seen`: sets that deduplicate a stream, stored in linearizable keys."""
