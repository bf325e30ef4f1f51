"""Limits, intervals and time-outs of the wire package."""

from dataclasses import dataclass

from dynamo_ray.wire.frames import MAX_FRAME_BYTES


def ignore(*_: object) -> None:
    """Do nothing. This is the default callback."""


@dataclass(frozen=True)
class Options:
    max_frame_bytes: int = MAX_FRAME_BYTES  # the longest payload that this side accepts
    max_in_flight: int = 1024  # calls without a reply, per connection
    # The limit on unsent bytes per connection. An empty queue accepts one larger frame.
    max_out_bytes: int = 64 << 20
    high_water_bytes: int = 1 << 20  # above this, the transport asks to pause writing
    stall_s: float = 30.0  # close a connection whose receiver accepts no data for this long
    connect_s: float = 2.0  # the timeout for an outgoing connection, including its handshake
    handshake_s: float = 5.0  # the timeout for the handshake of an incoming connection
    max_strangers: int = 256  # incoming connections that are not yet authenticated
    max_connections: int = 4096
    interval_s: float = 1.0  # the time between a Peer's pings
    missed_pings: int = 5  # a Peer reconnects after this many ping intervals without a reply
    backoff_first_s: float = 0.05
    backoff_max_s: float = 1.0
    encrypt: str = ""  # the listener's TLS method (see encryption.py), or "" for plaintext

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if name != "encrypt" and not value > 0:
                raise ValueError(
                    f"the connection option {name} must be greater than 0, not {value!r}"
                )


DEFAULTS = Options()
