"""The simulator's clients and checkers for CRDTs (shared sets, dicts and flags)."""
