"""Keeps sessions open after their last blocking client has closed, for the clients that follow.

Opening a session takes a lookup, a thread and several handshakes, which is longer than a short Ray
task takes. A later client with the same arguments only checks that the cluster still answers.
"""

import asyncio
from collections.abc import Hashable
from contextvars import Context
from typing import Any, NamedTuple

from dynamo_ray.client.blocking.background import BackgroundLoop, running_loop
from dynamo_ray.client.transport.shared_sessions import SharedSession

KEEP_S = 10.0  # how long a session stays open without a client
MAX_KEPT = 4


class Kept(NamedTuple):
    shared: SharedSession
    location: Any  # where its cluster was found


class KeptSessions:
    """The kept sessions of a background loop, which runs on while there are any.

    Each is stored under its *way*: all that has decided which cluster it reaches, and with what
    rights. Use this class only in the loop's thread.
    """

    is_closed = False

    def __init__(self, background: BackgroundLoop) -> None:
        self._background = background
        self._kept: dict[Hashable, Kept] = {}  # the least recently used first
        self._timer: asyncio.TimerHandle | None = None

    async def reuse(self, way: Hashable, cluster_id: str = "") -> Kept | None:
        """Add a client to the session that was opened in this way, if a new one would be alike.

        If `cluster_id` is given, the session must be one of that cluster.
        """
        kept = self._kept.get(way)
        if kept is None or cluster_id not in ("", kept.shared.session.cluster_id):
            return None
        session = kept.shared.session
        is_answered = await session.is_answered()
        if self._kept.get(way) is not kept:  # it may have been closed meanwhile
            return None
        # The session may have followed a new token, which this client has no right to look up.
        if not is_answered or session.has_new_token:
            self._drop(way)
            return None
        self._kept[way] = self._kept.pop(way)
        kept.shared.join()
        return kept

    def keep(self, way: Hashable, shared: SharedSession, location: Any) -> None:
        """Keep a session, which a client has just opened in this way."""
        shared.hold()
        if way in self._kept:
            self._drop(way)
        self._kept[way] = Kept(shared, location)
        self._background.users.add(self)
        if len(self._kept) > MAX_KEPT:
            self._drop(next(iter(self._kept)))
        if self._timer is None:
            self._expire()

    def disconnect(self) -> None:
        for way in tuple(self._kept):
            self._drop(way)

    def on_idle(self) -> None:
        pass

    def _expire(self) -> None:
        for way, kept in tuple(self._kept.items()):
            if kept.shared.unused_s >= KEEP_S:
                self._drop(way)
        if self._kept:
            left_s = KEEP_S - max(kept.shared.unused_s for kept in self._kept.values())
            self._timer = self._background.loop.call_later(left_s, self._expire, context=Context())

    def _drop(self, way: Hashable) -> None:
        self._kept.pop(way).shared.release()
        if not self._kept:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = None
            self._background.leave(self)


def kept_sessions() -> KeptSessions | None:
    """Return the kept sessions of the background loop that runs this code, or None elsewhere."""
    background = running_loop()
    if background is None:
        return None
    known = (user for user in tuple(background.users) if isinstance(user, KeptSessions))
    return next(known, None) or KeptSessions(background)
