"""Authenticated TCP connections that carry framed messages between processes."""

from dynamo_ray.wire.calls import OnFailure, OnReply
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import (
    CallError,
    Failure,
    FrameError,
    FrameFault,
    PortInUseError,
    RefusalCode,
    RefusedError,
    TokenError,
    UnreachableError,
    WireError,
)
from dynamo_ray.wire.frames import MAX_FRAME_BYTES, PING, FrameReader, pack
from dynamo_ray.wire.handshake import Identity, Welcome
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import (
    CLIENT,
    PEER,
    Credentials,
    client_credentials,
    client_key,
    client_token,
    peer_credentials,
    peer_key,
)
from dynamo_ray.wire.listener import Listener, ListenerConfig, serve
from dynamo_ray.wire.options import Handler, Options
from dynamo_ray.wire.peers import Hooks, Peer

__all__ = [
    "CLIENT",
    "MAX_FRAME_BYTES",
    "PEER",
    "PING",
    "CallError",
    "Connection",
    "Credentials",
    "Failure",
    "FrameError",
    "FrameFault",
    "FrameReader",
    "Handler",
    "Hooks",
    "Identity",
    "Listener",
    "ListenerConfig",
    "OnFailure",
    "OnReply",
    "Options",
    "Peer",
    "PortInUseError",
    "RefusalCode",
    "RefusedError",
    "TokenError",
    "UnreachableError",
    "Welcome",
    "WireError",
    "client_credentials",
    "client_key",
    "client_token",
    "connect",
    "pack",
    "peer_credentials",
    "peer_key",
    "serve",
]
