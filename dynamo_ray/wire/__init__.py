"""Authenticated TCP connections that carry framed messages between processes."""

from dynamo_ray._compat import moved

_HOMES = "errors calls frames keys options connections handshake handshake_protocol listener peers"
moved.keep_names(__name__, *_HOMES.split())
