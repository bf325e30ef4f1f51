"""A client's exact (linearizable) keys, with waits and locks."""
