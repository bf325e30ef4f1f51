"""Brings each owner of exact keys the writes that it has missed, in the background."""
