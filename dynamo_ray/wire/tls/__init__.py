"""TLS for connections: certificates, contexts, ciphers and the transport."""
