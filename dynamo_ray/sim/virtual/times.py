"""Time constants for the simulator, which measures time in whole microseconds."""

MILLISECOND = 1_000
SECOND = 1_000_000
EPOCH_MS = 1_700_000_000_000
"""The wall-clock time at the start of every simulated run, in ms since the Unix epoch."""
