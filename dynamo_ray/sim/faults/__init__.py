"""The faults, membership changes and upgrades of a simulated run."""
