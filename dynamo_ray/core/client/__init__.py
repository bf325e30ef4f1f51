"""Client logic without I/O: coordinator failover, operation ids and flow control."""
