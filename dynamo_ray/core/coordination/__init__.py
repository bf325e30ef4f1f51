"""How a coordinator handles client requests: it routes them to nodes and counts the quorum."""
