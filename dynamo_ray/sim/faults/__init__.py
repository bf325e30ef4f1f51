"""The faults, membership changes and rolling restarts of a simulated run."""
