"""The simulator's clients and checkers for `first_seen`."""
