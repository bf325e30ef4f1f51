"""The clients of a simulated run, and their random operations."""
