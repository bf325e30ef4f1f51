"""Connects a node's Paxos state machine to the C fast path for linearizable writes.

The C code drives the state machine between `lend` and `take_back` (native/exact/serving.h).
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.messages.effects import Effect, LocalCaller, PersistVotes, Reply, Send
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.exact import ExactDone, Operate
from dynamo_ray.core.messages.paxos import ALL_ACCEPTED, Accept, Accepted
from dynamo_ray.core.node.fast_path import FastPathHooks, Handler
from dynamo_ray.server.member_requests import decoding
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.server.node.exact_keys import ExactKeyDriver
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.register_store import RegisterStore
from dynamo_ray.server.node.synced_appends import Bind, BorrowedVoteLog
from dynamo_ray.wire.connections import Connection


class BorrowedPeers(dict[bytes, Connection | None]):
    """A lazily filled {node id: connection} dict, through which C code reaches other nodes."""

    def __init__(self, member: MemberServer, bind: Bind) -> None:
        self._member, self._bind = member, bind
        self._last_calls: dict[Connection, int] = {}

    def __missing__(self, node: bytes) -> Connection | None:
        peer = self._member.peers.get(node)
        self[node] = connection = None if peer is None else peer.connection
        if connection is not None and connection.inline is not None:
            self._bind(connection.inline)
            self._last_calls[connection] = connection.last_call
        return connection

    def take_back(self) -> None:
        """Set a timeout on each unanswered request that the C fast path sent to another node."""
        for connection, last in self._last_calls.items():
            connection.limit_calls(last, self._member.settings.times.peer_s)
        self._last_calls.clear()
        self.clear()


class BorrowedOwner(NamedTuple):
    """A node's Paxos handlers, queues and message types, lent to C to serve linearizable writes.

    The field order must match the C struct.
    """

    lender: InlineWrites
    me: bytes
    on_operate: Handler
    on_accept: Handler
    on_accepted: Handler
    on_synced: Handler
    on_answer: Callable[..., None]
    peers: BorrowedPeers
    unwritten: list[PersistVotes]
    deferred: list[Effect]  # for the effects that Python must perform
    touched: dict[KeyRef, None]
    peer_timeout_ms: int
    to_fields: Callable[[Any], tuple[Any, ...]] = to_fields
    operate: type = Operate
    accept: type = Accept
    all_accepted: Accepted = ALL_ACCEPTED
    exact_done: type = ExactDone
    send: type = Send
    reply: type = Reply
    persist: type = PersistVotes
    local_caller: type = LocalCaller


class InlineWrites:
    """The Python side of a node's C fast path for linearizable writes.

    `on_peer(node, request, result)` is called when a request to another node completes.
    """

    def __init__(
        self,
        member: MemberServer,
        log: LogDriver,
        keys: ExactKeyDriver,
        registers: RegisterStore,
        housekeeping: Housekeeping,
        on_peer: Callable[[bytes, Any, Any], None],
        bind: Bind,
    ) -> None:
        self._me, self._log, self._keys, self._registers = member.me, log, keys, registers
        self._housekeeping, self._bind = housekeeping, bind
        self._hooks = FastPathHooks(log.node)
        self._peers = BorrowedPeers(member, bind)
        self._timeout_ms = int(member.settings.times.peer_s * 1000)
        self._on_answer = partial(_on_answer, on_peer)

    def lend(self) -> BorrowedOwner | None:
        """Return the state that C code needs to run Paxos writes, or None if it cannot run now."""
        handlers = self._hooks.paxos_handlers() if self._keys.may_log_directly else None
        if handlers is None:
            return None
        events = handlers.on_operate, handlers.on_accept, handlers.on_accepted, handlers.on_synced
        outputs = self._on_answer, self._peers, self._registers.unwritten, list[Effect]()
        return BorrowedOwner(self, self._me, *events, *outputs, handlers.touched, self._timeout_ms)

    def lend_log(self) -> BorrowedVoteLog | None:
        return self._registers.lend_log(self._housekeeping.trusted_bytes, self._bind)

    def take_back(self, deferred: list[Effect], log: BorrowedVoteLog | None, *end: int) -> None:
        """Take back the log and the peer connections that were lent to C code for Paxos writes.

        Then performs `deferred`, the actions that C left to Python. `end` is the log's new state:
        (file size, sequence number, bytes still being written).
        """
        self._registers.take_back_log(log, *end)  # first, because no error may skip it
        self._peers.take_back()
        self._hooks.on_inline_served()
        self._log.perform(self._hooks.on_exact_effects(deferred))


def _on_answer(on_peer: Callable[..., None], sent: tuple[bytes, Accept], *answer: Any) -> None:
    """Pass a peer's reply to a Paxos Accept on to the callback `on_peer(node, accept, reply)`.

    `sent` is (node, accept). `answer` is either the reply, which is decoded first, or a Failure.
    """
    on_end = partial(on_peer, *sent)
    (on_end if len(answer) == 1 else decoding(on_end))(*answer)
