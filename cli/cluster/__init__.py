"""The commands that start, stop, list, configure, upgrade and delete clusters."""
