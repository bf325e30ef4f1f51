"""Connects the check for an old disk (core/node/disk_check.py) to the network and the disk."""

import asyncio
import logging
import struct
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress, count
from typing import Any

from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.kinds import BOOKMARKED, BOOKMARKS
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.repair import Confirm, Confirmed
from dynamo_ray.core.node.disk_check import (
    Bookmarks,
    ConfirmedBookmarks,
    DiskCheck,
    Report,
    SentBookmarks,
    Verdict,
    latest_of,
)
from dynamo_ray.core.node.disk_history import (
    RUN_RANDOM_BITS,
    Bookmark,
    DiskHistory,
    decode_bookmark,
    history_in_place_of_lost,
)
from dynamo_ray.core.node.status import partitions_of
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer, monotonic_ms, reply_to, wall_ms
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.register_store import RegisterStore
from dynamo_ray.wire.keys import PEER

FAN_OUT = 4  # how many nodes get a changed bookmark every `times.sync_s`
TIMEOUT_S = 5.0
USUAL_WAIT_MS = 5000  # every restart waits a moment, which is no news
NOTICE_MS = 24 * 3600 * 1000
CHECKING = Refused(
    Code.NOT_READY, "the node is checking whether its disk is an old copy; try another node"
)
NOT_SAVED = Refused(
    Code.NOT_READY, "the node has not yet compared and saved the nodes' bookmarks; try again"
)
BAD_REPORT = Refused(
    Code.BAD_REQUEST, "the bookmarks are malformed or not from a member; check what sent them"
)
UNCHECKED = (
    "serves without knowing whether its disk is an old copy, because {}; if it is one, stop the"
    " node and start it with an empty directory"
)
BAD_FILE = UNCHECKED.format("its file BOOKMARKS was damaged")
UNHEARD = UNCHECKED.format("it has not reached all other nodes")
_log = logging.getLogger("dynamo_ray.server")


class DiskCheckDriver:
    """Exchanges and saves bookmarks.

    Calls `on_change` with True when `may_serve` changes, and with False if only `unheard` does.
    """

    def __init__(
        self,
        member: MemberServer,
        log: LogDriver,
        registers: RegisterStore,
        on_change: Callable[[bool], None],
    ) -> None:
        self._member, self._node, self._storage = member, log.node, log.storage
        self._registers, self._on_change = registers, on_change
        store, times = log.storage.store, member.settings.times
        self._began_ms = self._polled_ms = monotonic_ms()
        self._random = int.from_bytes(runtime.random_bytes(RUN_RANDOM_BITS // 8))
        self._is_blank = not store.identity.incarnation
        state, w = self._recovered(), member.settings.w
        self.check = DiskCheck(member.me, state, store.position, member.ring, w, self._is_blank)
        self._outcome = log.storage.verdict  # what the operator is told about the disk
        self.may_serve = self.check.may_serve
        self.unheard = frozenset[bytes]()
        """The nodes that must get no data yet, because they may know that this disk is old."""
        self._confirmed = ConfirmedBookmarks(int(times.max_message_lifetime_s * 1000))
        self._sent = SentBookmarks()
        self._own_confirms = 0
        self._every_ms, self._next_round_ms = int(times.sync_s * 1000), 0
        self._current: dict[bytes, object] = {}  # the connections on which views were exchanged
        self._told: dict[bytes, Bookmark | None] = {}  # the node that has waited longest is first
        self._asking: set[bytes] = set()
        self._after_save: list[Callable[[bool], None]] = []
        self._is_saving = self._is_closed = False

    def _recovered(self) -> Bookmarks:
        storage, votes = self._storage, self._registers.log
        found = replace(storage.extent, votes=None)
        if votes is not None and len(votes.store.doubted) < self._member.ring.partitions:
            found = replace(found, votes=votes.store.position)
        if storage.has_bad_bookmarks:
            state = Bookmarks(history_in_place_of_lost(self._random, found, wall_ms()))
        else:
            # A disk with data but no such file is from an earlier release, and replaces no other.
            disk, is_new = storage.store.identity.created_ms, not (any(storage.maps) or found.votes)
            state = storage.bookmarks or Bookmarks(DiskHistory(disk, is_new))
        history = state.history.limited_to(found).with_run(wall_ms(), self._random)
        return replace(state, history=history)

    async def begin(self) -> None:
        """Save where the logs end. Call this before anything is appended to them."""
        if self._storage.verdict is not None:
            _log.warning("this node %s", _describe(self._storage.verdict))
        elif self._storage.has_bad_bookmarks:
            _log.warning("this node %s", BAD_FILE)
        self.on_view()
        await self._save()

    async def close(self) -> None:
        self._is_closed = True
        if not self._is_saving:
            await self._save()

    # ---- events

    def on_view(self) -> None:
        view = self._member.view
        self.check.on_members(
            self._member.ring, view.nodes(), view.removals, self._member.placement.empty
        )
        for node in self._current.keys() & view.removals.keys():
            del self._current[node]
            self._sent.on_removed(node)
            self._told.pop(node, None)

    def on_gossip_done(self, node: bytes) -> None:
        peer = self._member.peers.get(node)
        if peer is not None and peer.connected and self._current.get(node) is not peer.connection:
            self._current[node] = peer.connection
            self._told.pop(node, None)
            self._ask(node)
            self._advance()

    @property
    def is_idle(self) -> bool:
        is_checked = self.may_serve and self.check.has_passed and not self.check.unheard
        is_required = self._confirmed.is_idle and self._node.own_confirms == self._own_confirms
        return is_checked and is_required and None not in self._told.values()

    def on_tick(self) -> None:
        now_ms = monotonic_ms()
        self._require_due()
        self._advance()
        if now_ms >= self._next_round_ms:
            self._next_round_ms = now_ms + self._every_ms
            self._round()
            self._save_soon()

    def _advance(self) -> None:
        check = self.check
        if self._is_closed:
            return
        history = check.state.history
        if not check.has_passed:
            down = frozenset(filter(self._is_down, check.unheard))
            check.decide(monotonic_ms(), down, compress(count(), self._storage.maps), self._random)
            outcome = self._outcome or Verdict(False, frozenset())
            if check.state.verdict is None and check.kept > outcome.kept:
                self._outcome = outcome._replace(kept=check.kept)
                _log.warning("this node %s", _describe(self._outcome))
        check.on_partitions(*partitions_of(self._node))
        if check.state.history is not history:
            self._save_soon()
        unheard = frozenset() if self._is_blank else check.unheard
        if (self.may_serve, self.unheard) != (check.may_serve, unheard):
            has_switched = self.may_serve != check.may_serve
            self.may_serve, self.unheard = check.may_serve, unheard
            if has_switched and self.may_serve and unheard:
                _log.warning("this node %s", UNHEARD)
            self._on_change(has_switched)
        if self._bookmark() is not None:
            for node in [node for node, told in self._told.items() if told is None]:
                self._ask(node)

    def _is_down(self, node: bytes) -> bool:
        peer = self._member.peers.get(node)
        return peer is None or peer.problem is not None or node in self._member.detector.suspected

    # ---- reports

    def _bookmark(self) -> Bookmark | None:
        votes = self._registers.log
        return self.check.bookmark(self._storage.fsynced, votes.fsynced if votes else 0)

    def _is_current(self, node: bytes) -> bool:
        peer = self._member.peers.get(node)
        return peer is not None and peer.connected and self._current.get(node) is peer.connection

    def _round(self) -> None:
        own = self._bookmark()
        due = [node for node, told in self._told.items() if told != own and self._is_current(node)]
        for node in (*due[:FAN_OUT], *(node for node in self._current if node not in self._told)):
            self._ask(node)
        for node in sorted(self.check.unheard):
            if not self._is_current(node) and not self._is_down(node):
                self._member.exchange(node)  # the first exchange may have failed

    def _ask(self, node: bytes) -> None:
        if node not in self._member.view.nodes():
            return
        if node in self._asking or not self._is_current(node):
            return
        report = self.check.report_for(node, self._bookmark())
        self._asking.add(node)
        self._told.pop(node, None)

        def on_reply(kind: int, fields: list[Any]) -> None:
            self._asking.discard(node)
            if kind == BOOKMARKED and (answer := _decode(fields)) is not None:
                self._told[node] = report.own
                self._on_report(answer)

        self._member.peers[node].call(
            BOOKMARKS, _encode(report), on_reply, lambda _: self._asking.discard(node), TIMEOUT_S
        )

    def on_request(self, connection: Any, call: int, fields: list[Any]) -> None:
        """Answer another node's report. A waiting node does so too, or no cluster could start."""
        report = _decode(fields) if connection.role == PEER else None
        if report is None:
            reply_to(connection, call, Refused.KIND, to_fields(BAD_REPORT))
            return
        self._on_report(report)
        answer = self.check.report_for(report.node, self._bookmark())
        reply_to(connection, call, BOOKMARKED, _encode(answer))

    def _on_report(self, report: Report) -> None:
        known = self.check.state.seen.get(report.node)
        self.check.on_report(report)
        self._advance()
        if report.own is not None and (known is None or known.run != report.own.run):
            self._save_soon()

    # ---- the removal of tombstones

    def send_confirm(
        self,
        request: Confirm,
        node: bytes,
        send: Callable[..., None],
        on_end: Callable[[Any], None],
    ) -> None:
        """Save the required bookmarks, and then `send` the request with those that `node` lacks."""
        self._require_due()
        if request.backups:  # this node is drained, and later rounds may not get its bookmark
            if (own := self._bookmark()) is None:
                return on_end(CHECKING)
            self.check.require([own])
        required = self.check.state.required

        def on_answer(connection: object, answer: Any) -> None:
            self._sent.on_answer(node, connection, required, answer)
            if isinstance(answer, Confirmed) and answer.bookmark:
                self._confirmed.add(decode_bookmark(answer.bookmark), monotonic_ms())
            on_end(answer)

        def on_saved(is_saved: bool) -> None:
            if not is_saved:
                return on_end(NOT_SAVED)
            connection = self._current[node] if self._is_current(node) else None
            bookmarks = [one.to_bytes() for one in self._sent.unsaved(node, connection, required)]
            send(replace(request, bookmarks=bookmarks), partial(on_answer, connection))

        self._when_saved(on_saved)

    def on_confirm(
        self, connection: Any, call: int, request: Confirm, serve: Callable[[Any], None]
    ) -> None:
        """Save the request's bookmarks, and then call `serve` with the connection for the reply."""

        def on_saved(is_saved: bool) -> None:
            if is_saved:
                serve(_BookmarkingConnection(connection, self._bookmark))
            else:
                reply_to(connection, call, Refused.KIND, to_fields(NOT_SAVED))

        if self.check.has_passed:
            self.check.require(map(decode_bookmark, request.bookmarks))
        self._when_saved(on_saved)

    def _require_due(self) -> None:
        # The node's answers to itself pass no connection. They came after the last call.
        if self._node.own_confirms != self._own_confirms and (own := self._bookmark()):
            self._own_confirms = self._node.own_confirms
            self._confirmed.add(own, self._polled_ms)
        self._polled_ms = monotonic_ms()
        if due := self._confirmed.take_due(self._polled_ms):
            self.check.require(due)

    # ---- the file

    def _when_saved(self, then: Callable[[bool], None]) -> None:
        state, saved = self.check.state, self.check.saved
        if not self.check.has_passed:
            then(False)
        elif saved is not None and replace(saved, seen=state.seen) == state:
            then(True)
        else:
            self._after_save.append(then)
            self._save_soon()

    def _save_soon(self) -> None:
        is_due = self._after_save or self.check.state != self.check.saved
        if is_due and not self._is_saving and not self._is_closed:
            self._is_saving = True
            self._member.spawn(self._save_and_continue())

    async def _save(self) -> bool:
        state = self.check.state
        if state != self.check.saved:
            if not await asyncio.to_thread(self._storage.persist_bookmarks, state):
                return False
            self.check.on_saved(state)
        return True

    async def _save_and_continue(self) -> None:
        state, waiting, self._after_save = self.check.state, self._after_save, []
        try:
            is_saved = await self._save()
        finally:
            self._is_saving = False
        if self._is_closed:
            return
        if is_saved and state.verdict is not None:
            restart(state.verdict)
        for then in waiting:
            then(is_saved and self.check.has_passed)
        if self._after_save or self.check.state.history != state.history:
            self._save_soon()

    def advice(self, name_of: Callable[[bytes], str]) -> list[str]:
        """Return what an operator should know about this node's disk."""
        me, verdict = name_of(self._member.me), self._outcome
        if self.check.state.verdict is not None:
            return [f"{me} has outdated data and must restart; if its disk is full, free space"]
        is_late = monotonic_ms() - self._began_ms >= USUAL_WAIT_MS
        if self.unheard and not self.may_serve and is_late:
            names = ", ".join(sorted(map(name_of, self.unheard)))
            return [f"{me} waits for {names} to check its disk; start or replace them if down"]
        if verdict is not None and monotonic_ms() - self._began_ms < NOTICE_MS:
            return [f"{me} {_describe(verdict)}"]
        if self._storage.has_bad_bookmarks and monotonic_ms() - self._began_ms < NOTICE_MS:
            return [f"{me} {BAD_FILE}"]
        return []


def restart(verdict: Verdict) -> None:
    """End the process. The next one carries out the saved verdict."""
    what = "is an old copy" if verdict.is_old else "has lost records of deleted keys"
    text = f"this node's disk {what}; the node restarts now, and rebuilds from the other nodes"
    _log.warning("%s", text)
    runtime.end_process(text)


def _describe(verdict: Verdict) -> str:
    text = "started from an old copy of its disk" if verdict.is_old else "had a damaged log"
    if verdict.set_aside:
        text += f", and moved the data of {len(verdict.set_aside)} partition(s) to quarantine/"
    if verdict.kept:
        text += (
            f", and kept {verdict.kept} partition(s) in which the other owners had missed writes,"
            " so keys that were deleted there may be back"
        )
    return f"{text}; keep the other nodes up until it has rebuilt its data"


class _BookmarkingConnection:
    """Adds the node's bookmark to a `Confirmed`, which is sent only after an fsync."""

    def __init__(self, connection: Any, bookmark: Callable[[], Bookmark | None]) -> None:
        self._connection, self._bookmark = connection, bookmark

    def reply(self, call: int, kind: int, fields: Sequence[Any]) -> None:
        answer = from_fields(kind, fields)
        if isinstance(answer, Confirmed):
            own = self._bookmark()
            answer = CHECKING if own is None else replace(answer, bookmark=own.to_bytes())
        self._connection.reply(call, answer.KIND, to_fields(answer))


def _encode(report: Report) -> tuple[Any, ...]:
    own, seen = (b"" if one is None else one.to_bytes() for one in (report.own, report.seen))
    required = [one.to_bytes() for one in report.required.values()]
    return report.node, own, seen, required, sorted(report.vouched), sorted(report.behind)


def _decode(fields: list[Any]) -> Report | None:
    try:
        node, own, seen, required, vouched, behind = fields
        own, seen = (decode_bookmark(one) if one else None for one in (own, seen))
        known = latest_of({}, map(decode_bookmark, required))
        report = Report(node, own, seen, known, frozenset(vouched), frozenset(behind))
        are_numbers = all(type(one) is int for one in (*vouched, *behind))
        return report if type(node) is bytes and are_numbers else None
    except ValueError, TypeError, struct.error:
        return None
