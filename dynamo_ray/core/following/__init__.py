"""Decides what a cluster does as the machines of Ray come and go."""
