"""The steps of `start`: its arguments, its plan, the data directory and the members."""
