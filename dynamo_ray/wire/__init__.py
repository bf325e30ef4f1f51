"""Authenticated TCP connections that carry framed messages between processes."""

_HOMES = "errors calls frames keys options connections handshake handshake_protocol listener peers"
