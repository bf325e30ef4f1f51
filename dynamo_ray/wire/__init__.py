"""Authenticated TCP connections that carry framed messages between processes."""

from dynamo_ray._compat.moved import keep_names

_HOMES = "errors calls frames keys options connections handshake handshake_protocol listener peers"
keep_names(__name__, *_HOMES.split())
