"""The storage node's server, which does the I/O for core/node/."""
