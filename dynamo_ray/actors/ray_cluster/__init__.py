"""The Ray cluster itself: starting or choosing one, connecting, and placing actors on machines."""
