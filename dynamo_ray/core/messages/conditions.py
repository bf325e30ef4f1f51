"""A node's condition: the flags that it adds to each answer to a ping."""

STALLED = 1
"""Its writes have been waiting for the log for a second or more."""
BEHIND = 2
"""The node may have missed writes, and has yet to compare them with another owner."""
HINTS_FULL = 4
"""The node takes a hinted copy only if a put needs that for W."""
