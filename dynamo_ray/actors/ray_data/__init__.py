"""The interface to Ray Data."""
