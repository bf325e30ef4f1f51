"""The simulator's Redis clients."""
