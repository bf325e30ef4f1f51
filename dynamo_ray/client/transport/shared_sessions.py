"""Shares one session among all clients of the same cluster in an event loop.

A new client first opens its own session, to fail at once on an unreachable cluster or a bad token.
If the loop already has a session with that cluster, the client then uses it and closes its own.
A Ray worker also reuses sessions without opening one (blocking/kept_sessions.py).
"""

import asyncio
from collections.abc import Hashable
from typing import Any
from weakref import WeakValueDictionary

from dynamo_ray.client.exact.operations import ExactGets, ExactWrites
from dynamo_ray.client.exact.waits import SessionWaits
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.operations import ClockOperations, GetOperations, PutOperations
from dynamo_ray.client.transport.session import Session
from dynamo_ray.client.transport.single_requests import SingleRequests
from dynamo_ray.client.update_queue import UpdateQueue


class SharedSession:
    on_trace: object = None  # the function that gets the traces of this session's requests

    def __init__(self, session: Session) -> None:
        self.session = session
        self.loop = asyncio.get_running_loop()
        self.traffic = FlowControl(session)
        self.puts = PutOperations(ClockOperations(self.traffic), self.traffic)
        self.gets = GetOperations(self.traffic)
        self.exact_gets = ExactGets(self.traffic)
        self.exact_writes = ExactWrites(self.traffic)
        self.single_requests = SingleRequests(
            self.traffic, self.puts, self.gets, self.exact_gets, self.exact_writes
        )
        self.puts.single_requests = self.single_requests
        self.turns = UpdateQueue(self.loop)
        self.add_on_state: dict[type, Any] = {}  # each object under its class
        self.exact_locks = UpdateQueue(self.loop)
        self.waits = SessionWaits(session, self.exact_gets)
        self.is_registered = False  # `share_session` has offered it to other clients
        self._users = 1
        self._holds = 0
        self._left_at = 0.0

    @property
    def unused_s(self) -> float:
        """The time since the last client has left, or 0 while there is one."""
        return 0.0 if self._users else self.loop.time() - self._left_at

    def join(self) -> None:
        self._users += 1

    def merge(self, other: SharedSession) -> None:
        self.join()
        self.session.adopt(other.session)
        other.session.close()

    async def leave(self, wait_s: float) -> None:
        self._users -= 1
        self._left_at = self.loop.time()
        self.waits.end_closed()
        if not self._users and not self._holds:
            self._retire()
            try:
                await self.session.drain(wait_s)
            finally:
                self.session.close()

    def hold(self) -> None:
        """Keep the session open until `release`, even without a client."""
        self._holds += 1

    def release(self) -> None:
        self._holds -= 1
        if not self._users and not self._holds:
            self._retire()
            self.session.close()

    def _retire(self) -> None:
        self.waits.close()
        if _sessions.get(_key(self)) is self:
            del _sessions[_key(self)]


_sessions: WeakValueDictionary[Hashable, SharedSession] = WeakValueDictionary()


def share_session(shared: SharedSession) -> SharedSession:
    """Return the session that a client should use, given its newly opened session `shared`.

    Prefers the event loop's existing session with the cluster. Otherwise registers `shared` for
    later clients to reuse, and returns it.
    """
    if shared.is_registered:
        return shared
    key = _key(shared)
    known = _sessions.get(key)
    if known is None or known.loop is not shared.loop or not known.session.is_connected:
        _sessions[key], shared.is_registered = shared, True
        return shared
    known.merge(shared)
    return known


def _key(shared: SharedSession) -> Hashable:
    return id(shared.loop), shared.session.cluster_key
