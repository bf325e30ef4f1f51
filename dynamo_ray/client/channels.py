"""A client's channels to the coordinators, and load balancing between them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Protocol, cast

from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.pool import serving, try_order
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.wire.calls import Channel as Channel
from dynamo_ray.wire.calls import OnFailure as OnFailure
from dynamo_ray.wire.calls import OnReply as OnReply

IsAlive = Callable[[], bool]


async def call_channel(
    channel: Channel, kind: int, fields: Sequence[Any], timeout_s: float
) -> list[Any] | None:
    """Send a request and return the fields of the reply, or None if it was refused or lost."""
    ended: asyncio.Future[list[Any] | None] = asyncio.get_running_loop().create_future()

    def end(answer: list[Any] | None) -> None:
        if not ended.done():
            ended.set_result(answer)

    channel.call(
        kind,
        fields,
        lambda kind, answer: end(None if kind == Refused.KIND else answer),
        lambda failure: end(None),
        timeout_s,
    )
    return await ended


class LocalCoordinator(Protocol):
    def ask(self, message: Any, timeout_s: float, answer: Callable[[Any], None]) -> None: ...


OpenChannel = Callable[[MemberRecord], Channel]


class Channels:
    def __init__(self, first: dict[str, Channel], opens: OpenChannel | None, turn: int) -> None:
        self._open = dict(first)
        self._opens = opens
        self._turn = turn
        self._outstanding: dict[Channel, int] = dict.fromkeys(self._open.values(), 0)
        self._unhealthy: dict[Channel, IsAlive] = {}
        only = next(iter(first.values())) if len(first) == 1 and opens is None else None
        # The only coordinator, if it runs in this process.
        self.here: LocalCoordinator | None = (
            cast(LocalCoordinator, only) if hasattr(only, "ask") else None
        )

    def __len__(self) -> int:
        return len(self._open)

    def values(self) -> list[Channel]:
        return list(self._open.values())

    def named(self) -> dict[str, Channel]:
        return self._open

    def follow(self, view: View) -> None:
        if self._opens is None:
            return
        records = {record.name: record for record in serving(view)}
        for name, record in records.items():
            channel = self._open.get(name)
            if channel is None:
                self._open[name] = channel = self._opens(record)
                self._outstanding[channel] = 0
            else:
                channel.set_address((record.host, record.port))
        for name in self._open.keys() - records.keys():
            channel = self._open.pop(name)
            self._unhealthy.pop(channel, None)
            self._close_if_idle(channel)

    def first(self) -> Channel | None:
        """Return the channel that the fast path should use for the next request."""
        channels = [channel for channel in self._open.values() if channel.connected]
        if self._unhealthy or not channels:
            return None
        return self._by_load(channels, self._turn + 1)[0]

    def rotate(self) -> None:
        self._turn += 1

    def ordered(self) -> list[Channel]:
        """Return all channels in order of preference: healthy, unhealthy, disconnected."""
        channels = list(self._open.values())
        self._turn += 1
        if not self._unhealthy and all([channel.connected for channel in channels]):
            return self._by_load(channels, self._turn)
        self._unhealthy = {c: is_alive for c, is_alive in self._unhealthy.items() if not is_alive()}
        ranked: dict[tuple[bool, bool], list[Channel]] = {}
        for channel in channels:
            rank = not channel.connected, channel in self._unhealthy
            ranked.setdefault(rank, []).append(channel)
        ranks = [ranked[rank] for rank in sorted(ranked)]
        return [one for rank in ranks for one in self._by_load(rank, self._turn)]

    def _by_load(self, channels: list[Channel], turn: int) -> list[Channel]:
        outstanding = self._outstanding
        order = try_order([outstanding[channel] for channel in channels], turn)
        return [channels[index] for index in order]

    def begun(self, channel: Channel, work: int) -> None:
        self._outstanding[channel] = self._outstanding.get(channel, 0) + work

    def ended(self, channel: Channel, work: int) -> None:
        self._outstanding[channel] -= work
        if channel not in self._open.values():
            self._close_if_idle(channel)

    def is_unhealthy(self, channel: Channel) -> bool:
        return channel in self._unhealthy

    def deprioritize(self, channel: Channel, until: IsAlive) -> None:
        """Make requests try this coordinator last, until the callback `until` returns True."""
        self._unhealthy[channel] = until

    def close(self) -> None:
        for channel in tuple(self._outstanding):
            channel.close()

    def _close_if_idle(self, channel: Channel) -> None:
        if not self._outstanding.get(channel):
            self._outstanding.pop(channel, None)
            channel.close()
