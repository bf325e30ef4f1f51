"""The Ray cluster itself: starting one, choosing one, connecting, and listing its machines."""
