"""Feeds a coordinator's record of activity (core/coordination/activity.py), and serves it.

Keys are sampled only while somebody asks. Slow calls are always noted.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from dynamo_ray.core.coordination.activity import (
    SLOW_S,
    ClientName,
    Sampling,
    SlowCall,
    SlowCalls,
)
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.exact import READS, ClientExact, Operate
from dynamo_ray.core.messages.kinds import ACTIVE
from dynamo_ray.core.messages.messages import ClientPut, Code, Refused
from dynamo_ray.core.messages.ranges import ClientRange
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.client_metrics import ops_of
from dynamo_ray.server.member_server import MemberServer, reply_to
from dynamo_ray.wire.connections import Connection

MAX_SAMPLING_MS = 60_000
MAX_SAMPLINGS = 8
SAMPLED_KEYS = 4  # of a request on the slow path
BUSY = int(Code.OVERLOADED), "too many others sample this coordinator's activity; try again later"
MALFORMED = int(Code.BAD_REQUEST), "activity is sampled for at most a minute; ask for less"

Sample = tuple[Any, int, bytes, int]  # the client, the request's kind, a key, and its weight


class SlowRequest(NamedTuple):
    """The slowest of `calls` requests. `operation` is that on `key`, the first of its `keys`."""

    client: Any
    operation: str
    key: bytes
    keys: int
    began: float
    took_s: float
    late: Collection[bytes]  # the nodes at which its calls took half of that time or more
    calls: int = 1


class SampledFastPath(Protocol):
    def note_calls_from(self, slow_s: float) -> None: ...
    def sample(self, is_on: bool) -> None: ...
    def take_activity(self) -> tuple[list[Sample], SlowRequest | None]: ...


class ActivityDriver:
    """`late_since(at, wait_s)` returns the nodes at which a call of the slow path took so long."""

    def __init__(
        self, member: MemberServer, late_since: Callable[[float, float], set[bytes]]
    ) -> None:
        self.samplings: list[Sampling] = []
        self.fast_path: SampledFastPath | None = None
        self._member, self._late_since = member, late_since
        self._slow = SlowCalls()
        self._late_pings: dict[bytes, tuple[float, float]] = {}  # start and end of a node's last

    def start(self) -> None:
        """Make the fast path note slow calls."""
        # A coordinator inside a client never calls this: its callers' threads must run no Python.
        if self.fast_path is not None:
            self.fast_path.note_calls_from(SLOW_S)

    def on_request(self, connection: Any, call: int, fields: list[Any]) -> None:
        if not (fields and type(fields[0]) is int and 0 <= fields[0] <= MAX_SAMPLING_MS):
            reply_to(connection, call, Refused.KIND, MALFORMED)
        elif len(self.samplings) >= MAX_SAMPLINGS:
            reply_to(connection, call, Refused.KIND, BUSY)
        else:
            self.on_tick()
            self._follow([*self.samplings, sampling := Sampling()])
            self._member.spawn(self._reply(connection, call, sampling, fields[0] / 1000))

    async def _reply(self, connection: Any, call: int, sampling: Sampling, for_s: float) -> None:
        began = runtime.monotonic()
        try:
            await runtime.sleep(for_s)
            self.on_tick()
        finally:
            self._follow([one for one in self.samplings if one is not sampling])
        slow = self._slow.recent(self._member.time.wall_ms())
        reply_to(connection, call, ACTIVE, (runtime.monotonic() - began, slow, *sampling.fields()))

    def _follow(self, samplings: list[Sampling]) -> None:
        self.samplings[:] = samplings  # in place, because add-ons share the list
        if self.fast_path is not None:
            self.fast_path.sample(bool(samplings))

    def _count(self, client: ClientName, key: bytes, is_exact: bool, writes: bool, n: int) -> None:
        for sampling in self.samplings:
            sampling.add(client, key, is_exact, writes, n)

    def on_tick(self) -> None:
        """Take over what the fast path has noted."""
        samples, slow = self.fast_path.take_activity() if self.fast_path else ([], None)
        for client, kind, key, weight in samples:
            if not _samples_itself(client):
                writes = kind in (ClientPut.KIND, Operate.KIND)
                self._count(_name_of(client), key, _is_exact(kind), writes, weight)
        if slow is not None and not self._counts_only(slow.took_s, slow.calls):
            self._add_slow(slow, slow.operation.startswith("exact"))

    def on_answered(self, message: Any, client: Any, began: float, took_s: float) -> None:
        """Note a request of the slow path."""
        if not self.samplings and took_s < SLOW_S:
            return
        is_listing = isinstance(message, ClientRange)
        keys = [message.prefix] if is_listing else message.keys
        is_exact = message.exact if is_listing else isinstance(message, ClientExact)
        if is_listing:
            for sampling in () if _samples_itself(client) else self.samplings:
                sampling.add_listing(_name_of(client))
        elif self.samplings and not _samples_itself(client):
            self._sample(message, _name_of(client), keys, is_exact)
        if took_s >= SLOW_S and keys and not self._counts_only(took_s, 1):
            late = self._owners(keys, () if is_listing else self._late_since(began, took_s / 2))
            what = ops_of(message)[0], keys[0], len(keys)
            self._add_slow(SlowRequest(client, *what, began, took_s, late), is_exact)

    def on_writes(self, client: Any, key: bytes, count: int) -> None:
        """Note writes that an add-on merges with those of other clients, under an exact key."""
        if self.samplings and count:
            self._count(_name_of(client), key, True, True, count)

    def on_pong(self, node: bytes, at: float, took_s: float) -> None:
        if took_s >= SLOW_S / 2:
            self._late_pings[node] = at - took_s, at

    def _counts_only(self, took_s: float, calls: int) -> bool:
        return self._slow.counts_only(self._member.time.wall_ms(), took_s, calls)

    def _add_slow(self, slow: SlowRequest, is_exact: bool) -> None:
        nodes = slow.late
        if nodes and is_exact and slow.operation != "exact_get":
            nodes = self._delayers_of_exact_write(slow)
        what = slow.operation, is_exact, slow.key, slow.keys
        who = _name_of(slow.client), self._names(nodes)
        self._slow.add(SlowCall(self._member.time.wall_ms(), slow.took_s, *what, *who, slow.calls))

    def _delayers_of_exact_write(self, slow: SlowRequest) -> Collection[bytes]:
        """Return the owners whose pings were late during the write, or else all of them."""
        # The coordinator waits for one owner, which itself waits for the votes of the others.
        member, ended = self._member, slow.began + slow.took_s
        owners = {*slow.late, *member.ring.owners(partition_of(slow.key, member.ring.partitions))}
        spans = dict(self._late_pings)
        for node, peer in member.peers.items():
            if peer.connection and (sent := peer.connection.pinged_at) is not None and sent < ended:
                spans[node] = sent, ended
        # A node may have stalled right after a ping.
        least_s = max(SLOW_S / 2, slow.took_s / 2 - member.detector.beat_s)
        silent = {
            node
            for node, (sent, answered) in spans.items()
            if min(answered, ended) - max(sent, slow.began) >= least_s
        }
        return (silent & owners if slow.keys == 1 else silent) or owners

    def _sample(self, message: Any, name: ClientName, keys: list[bytes], is_exact: bool) -> None:
        step = -(-len(keys) // SAMPLED_KEYS) or 1
        for at in range(runtime.rng().randrange(step), len(keys), step):
            writes = isinstance(message, ClientPut)
            if isinstance(message, ClientExact):
                writes = message.kinds[at] not in READS
            self._count(name, keys[at], is_exact, writes, step)

    def _owners(self, keys: Sequence[bytes], nodes: Collection[bytes]) -> Collection[bytes]:
        """Return those of `nodes` that may own one of `keys`."""
        if len(keys) > SAMPLED_KEYS:
            return nodes
        ring = self._member.ring
        owners = (one for key in keys for one in ring.owners(partition_of(key, ring.partitions)))
        return {one for one in owners if one in nodes}

    def _names(self, nodes: Iterable[bytes]) -> list[str]:
        records = self._member.view.nodes()
        return sorted({records[node].name for node in nodes if node in records})


def _is_exact(kind: int) -> bool:
    return kind in (ClientExact.KIND, Operate.KIND)


def _samples_itself(client: Any) -> bool:
    return getattr(client, "samples_own_clients", False)


def _name_of(client: Any) -> ClientName:
    name: ClientName | None = getattr(client, "client_name", None)
    if name is None and isinstance(client, Connection):  # it has not named itself
        address: Any = client.address or ("", 0)
        return ClientName(str(address[0]), program=f"from port {address[1]}")
    return name or ClientName()
