"""The coordinator's logic: routes client requests to nodes, and counts the quorum."""
