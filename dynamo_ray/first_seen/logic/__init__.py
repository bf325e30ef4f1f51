"""`exact.first_seen`: a log of added keys in exact keys, and a coordinator's cached index of it."""
