"""Compares this checkout with an earlier release."""
