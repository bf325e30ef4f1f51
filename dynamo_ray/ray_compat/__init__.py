"""Adapters for the releases of Ray. Importing these modules does not load Ray."""
