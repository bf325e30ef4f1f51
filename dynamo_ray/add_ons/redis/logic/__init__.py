"""The logic that turns Redis commands into reads and conditional writes of linearizable keys."""
