"""The repair of exact keys: each owner fetches the writes that it has missed, in the background."""
