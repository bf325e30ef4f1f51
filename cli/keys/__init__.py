"""The commands that read, write, list and lock keys."""
