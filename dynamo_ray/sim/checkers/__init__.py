"""The history of a simulated run, and the checkers that judge it."""
