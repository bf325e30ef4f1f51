"""Dials a forwarded address again, because a load balancer may then pick another coordinator."""

from collections.abc import Callable
from math import inf

from dynamo_ray.client.transport.channels import Channel, Channels
from dynamo_ray.wire.peers import Address, Peer

REDIAL_S = 15.0  # after a coordinator has gone, calls wait for a new connection for this long
PAUSE_S = 0.1  # the balancer may lead to the same coordinator until that has closed its port


class Redialling:
    """Keeps the calls of a client that has only forwarded addresses going while it reconnects."""

    def __init__(self, channels: Channels, open_peer: Callable[[Address], Peer]) -> None:
        self._channels, self._open_peer = channels, open_peer
        self._dialled_at = -inf

    @property
    def is_active(self) -> bool:
        """Whether a call that has time left should wait for a new connection."""
        return self._channels.now() < self._channels.coordinators.redials_until

    def on_lost(self) -> None:
        if self._channels.forwarded:
            self._channels.coordinators.redials_until = self._channels.now() + REDIAL_S

    def on_not_ready(self, channel: Channel) -> None:
        """Replace a forwarded connection whose coordinator is shutting down or starting."""
        channels, now = self._channels, self._channels.now()
        for address in channels.forwarded:
            if channel is channels.named().get(address) and isinstance(channel, Peer):
                self.on_lost()
                if channels.can_open and now >= self._dialled_at + PAUSE_S:
                    self._dialled_at = now
                    channels.forward_through(address, self._open_peer(channel.address))

    def stop(self) -> None:
        self._channels.coordinators.redials_until = -inf
