"""Asks a cluster what takes its memory, and who calls it. Any one coordinator is enough."""
