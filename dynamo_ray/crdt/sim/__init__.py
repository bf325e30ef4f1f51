"""The simulator's clients and checkers for shared values."""
