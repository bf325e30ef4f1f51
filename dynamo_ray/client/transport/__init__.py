"""How a client's requests reach a coordinator: sessions, batching, flow control and failover."""
