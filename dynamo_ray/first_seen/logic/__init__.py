"""The logic of `first_seen`: a replicated log of added keys, and a coordinator's index of it."""
