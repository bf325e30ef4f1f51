"""Autoscaling: decides which nodes to add, drain and replace as the machines of Ray come and go.

Users know it as `--follow-machines`. It starts and stops no machine; Ray's own autoscaler does.
"""
