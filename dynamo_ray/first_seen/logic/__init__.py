"""`exact.first_seen`: a log of claims in exact keys, and a coordinator's cached index of it."""
