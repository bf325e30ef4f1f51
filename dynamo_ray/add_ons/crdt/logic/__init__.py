"""The CRDT behind shared sets, dicts and flags: its merge, its edits, and sibling compaction."""
