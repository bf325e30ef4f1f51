"""Keeps a member connected to every other storage node in its view."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from dynamo_ray.core.membership.detector import FailureDetector
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.process import runtime
from dynamo_ray.wire.keys import Credentials
from dynamo_ray.wire.peers import Peer
from dynamo_ray.wire.tick_alignment import ping_phase


class PeerDriver:
    """Opens, redirects and closes `peers` as the view changes, and has `detector` watch them."""

    def __init__(
        self, me: bytes, detector: FailureDetector, new_peer: Callable[[bytes, MemberRecord], Peer]
    ) -> None:
        self.peers: dict[bytes, Peer] = {}
        self._me = me
        self._detector = detector
        self._new_peer = new_peer
        self._changed = asyncio.Event()  # a peer has connected, or `peers` has changed
        self._followed: object = None  # the membership records from which `peers` was made

    def on_view(self, view: View) -> None:
        if view.records is self._followed:
            return
        self._followed = view.records
        self._changed.set()
        for node in self.peers.keys() & view.removals.keys():
            self.peers.pop(node).close()
        for node, record in view.nodes().items():
            if node == self._me:
                continue
            if node in self.peers:
                self.peers[node].set_address((record.host, record.port))
            else:
                self.peers[node] = self._new_peer(node, record)
                self.peers[node].start()
        self._detector.watch(self.peers, runtime.monotonic())
        for at, peer in enumerate(self.peers.values()):
            peer.ping_every(self._detector.beat_s, ping_phase(at))

    def set_credentials(self, credentials: Credentials) -> None:
        for peer in self.peers.values():
            peer.credentials = credentials

    async def wait(self, timeout_s: float, at_least: int | None) -> None:
        """Wait until `at_least` nodes are connected, or all if it is None, or for `timeout_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._count_connected() < (len(self.peers) if at_least is None else at_least):
                    self._changed.clear()
                    await self._changed.wait()

    def _count_connected(self) -> int:
        return sum(peer.connected for peer in self.peers.values())

    def on_connected(self) -> None:
        self._changed.set()

    def pause(self) -> None:
        for peer in self.peers.values():
            peer.pause()

    def close(self) -> None:
        for peer in self.peers.values():
            peer.close()
