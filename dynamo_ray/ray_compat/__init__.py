"""Compatibility with different versions of Ray. Importing these modules does not load Ray."""
