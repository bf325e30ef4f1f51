"""Calls to the members through Ray, for commands, keepers and clients."""
