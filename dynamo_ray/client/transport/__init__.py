"""Sends a client's requests to coordinators: sessions, batching, flow control and failover."""
