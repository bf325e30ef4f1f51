"""Ray's private interfaces, its start options, and a quicker start for its workers.

Importing these modules does not load Ray.
"""
