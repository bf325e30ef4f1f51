"""Polls a cluster every second, and reconnects if the cluster has moved to other addresses."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.membership.pool import addresses_in
from dynamo_ray.errors import AuthenticationError, ClusterNotFoundError, DynamoError
from dynamo_ray.monitor.collecting import Collector
from dynamo_ray.monitor.history import History
from dynamo_ray.profiles.files import load_profile, save_addresses
from dynamo_ray.wire.keys import client_credentials

INTERVAL_S = 1.0
TIMEOUT_SHARE = 0.8  # a poll may take this share of the interval
RETRY_S, MAX_RETRY_S = 1.0, 15.0  # search backoff; a search may spawn a process to query Ray
UNANSWERED_POLLS = 5  # search for the cluster again after this many unanswered polls
# Finds the cluster; returns an open session, and the token that opened it.
Connector = Callable[[], Awaitable[tuple[Session, str]]]

_log = logging.getLogger("dynamo_ray.watch")


class Poller:
    """Polls a cluster every second, and records the results.

    - `problem` is the current polling error, or "" if there is none.
    - `is_blind` says that the last poll failed, so that the history is out of date.
    - `notes` is a list to which callers can add (Unix time, message) pairs for the event timeline.
    - `ended` can be set to a final message for viewers, which also stops the recording.
    """

    def __init__(
        self, connect: Connector, on_open: Callable[[str], None] = lambda token: None
    ) -> None:
        # `on_open` gets the cluster's token each time that the cluster is found.
        self.history = History()
        self.problem = ""
        self.is_blind = False
        self.notes: list[tuple[float, str]] = []
        self.ended = ""
        self._opens = connect
        self._on_open = on_open
        self._session: Session | None = None
        self._collector: Collector | None = None
        self._opening: asyncio.Task[None] | None = None
        self._unanswered = 0
        self._addresses: list[str] = []  # of the members, when they were last saved
        self._backoff = Backoff(RETRY_S, MAX_RETRY_S)

    @property
    def status_text(self) -> str:
        latest = self.history.latest
        if self.is_blind:
            return f"cannot watch the cluster: {self.problem}"
        if self.problem or latest is None:
            return f"waiting for the cluster: {self.problem or 'still searching'}"
        return f"cluster {latest.status.name!r} answers"

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        due = loop.time()
        try:
            while True:
                is_outdated = self._session is not None and self._session.has_new_token
                if self._collector is None or is_outdated or self._unanswered >= UNANSWERED_POLLS:
                    if self._opening is None or self._opening.done():
                        self._opening = loop.create_task(self._open())
                if self._collector is not None:
                    await self._poll(self._collector)
                due = max(due + INTERVAL_S, loop.time())
                await asyncio.sleep(due - loop.time())
        finally:
            if self._opening is not None:
                self._opening.cancel()
            self._close()

    async def _poll(self, collector: Collector) -> None:
        try:
            sample = await collector.poll(TIMEOUT_SHARE * INTERVAL_S)
            if self.ended:
                return
            self.history.add(sample)
        except Exception as error:  # for example, the cluster runs a newer release
            if str(error) != self.problem:
                _log.warning("cannot poll the cluster's status: %r", error)
            self.problem, self.is_blind = str(error), True
            if isinstance(error, AuthenticationError):  # a search may find the new token
                self._unanswered = UNANSWERED_POLLS
            self._unanswered += isinstance(error, ClusterNotFoundError)
            return
        self.is_blind = False
        is_all_down = not any(state != "down" for state in sample.states.values())
        self._unanswered = self._unanswered + 1 if is_all_down else 0
        self.problem = "no member answers" if is_all_down else ""
        if self._session is not None and not is_all_down:
            await self._save_addresses(self._session)

    async def _save_addresses(self, session: Session) -> None:
        """Keep the cluster's profile current, so that the next start needs no lookup in Ray."""
        config, addresses = session.config, addresses_in(session.view)

        def save() -> None:
            profile = load_profile(config.name)
            saved = profile.addresses if profile else []
            # A running copy of the cluster has the same id, but none of the same addresses.
            if saved != addresses and {*saved} & {*self._addresses, *addresses}:
                save_addresses(config.name, config.cluster_id, addresses)

        if addresses != self._addresses:
            with suppress(DynamoError, OSError):  # the addresses are only a cache
                await asyncio.to_thread(save)
                self._addresses = addresses

    async def _open(self) -> None:
        try:
            session, token = await self._opens()
        except Exception as error:
            if self._collector is None:
                self.problem, self.is_blind = str(error), isinstance(error, AuthenticationError)
            _log.debug("cannot find the cluster, will retry: %s", error)
            await asyncio.sleep(self._backoff.next_s())
            return
        self._backoff.reset()
        self._close()
        self._session, self._unanswered = session, 0
        self._collector = Collector(session, session.restricted(client_credentials(token.strip())))
        self._on_open(token)

    def _close(self) -> None:
        if self._collector is not None:
            self._collector.close()
        if self._session is not None:
            self._session.close()
        self._collector = self._session = None
