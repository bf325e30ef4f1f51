"""The types of the C extension. Its docstrings are in the C files."""

from array import array
from asyncio import AbstractEventLoop, Future
from collections.abc import Buffer, Callable, Hashable, Iterable, Mapping, Sequence, Set, Sized
from typing import Any, Protocol, Self, TypeVar, type_check_only

from dynamo_ray.core.coordination.fallback_to_python import FastPathRequest
from dynamo_ray.core.exact.acceptor import Removed
from dynamo_ray.core.exact.bulk_rules import Proposal, ProposerState
from dynamo_ray.core.exact.gc_rules import Queues, Timing
from dynamo_ray.core.exact.registers import Keys, Updates
from dynamo_ray.core.exact.timers import Timers
from dynamo_ray.core.replica.fast_path import FastChanges, FastResults
from dynamo_ray.core.replica.forest import DirtyKeys

_T = TypeVar("_T")
type _Fields = tuple[Any, ...]
_Map = dict[bytes, bytes]  # a Table, which the state machines take for a dict
type _Clock = Callable[[], float]
type _Histogram = tuple[Sequence[int], float]  # the count per bucket, and total seconds
type _Results = tuple[list[Any], list[Any]]  # answers, and requests for the slow path
type _Admit = Callable[[int, int, int, int], FastPathRequest | None]
type _Route = tuple[bytes, tuple[int, ...], bytes, bool]
type _Row = tuple[Any, ...]

@type_check_only
class Library(Hashable, Protocol):
    """The type of the C extension module that `native.module()` returns."""

    SOURCES: int
    ASSERTIONS: int
    MAX_PIPELINED: int
    Table: type[Table]
    Timers: type[Timers]
    Node: type[Node]
    Coordinator: type[Coordinator]
    InlineServer: type[InlineServer]
    InlineConnection: type[InlineConnection]
    Poller: type[Poller]  # only on Linux
    SyncThread: type[SyncThread]  # only on Linux
    Sender: type[Sender]
    FoundBase: type[FoundBase]
    def drain_slabs(self, begins: bool, /) -> None: ...
    def release_slabs(self, most_bytes: int, /) -> None: ...
    def slab_usage(self) -> tuple[int, int, int]: ...
    def use_slabs(self, enables: bool, /) -> bool: ...
    def crc32(self, data: Buffer, /) -> int: ...  # like `pack`, only if the CPU makes it fast
    def pack(self, fields: Sequence[Any], /) -> bytes | None: ...
    def propose(
        self,
        acceptor: _Fields,
        columns: _Fields,
        settled_ms: int,
        rows: tuple[int, ...],
        state: ProposerState,
        /,
    ) -> list[Proposal]: ...
    def propose_tombstones(
        self, acceptor: _Fields, columns: _Fields, conditional: bytes, now_ms: int, /
    ) -> tuple[list[Any], ...]: ...
    def find_garbage(
        self,
        acceptor: _Fields,
        columns: _Fields,
        timing: Timing,
        queues: Queues = ...,
        kinds: _Fields = ...,
        /,
    ) -> int: ...
    def all_removable(
        self, acceptor: _Fields, columns: _Fields, /
    ) -> tuple[Updates, list[Removed]] | None: ...
    def store_registers(
        self,
        maps: list[_Map],
        updates: Updates,
        pending: dict[bytes | int, int],
        changed: Keys,
        position: int,
        /,
    ) -> int: ...
    def accept_all(
        self, acceptor: _Fields, following: bytes, columns: _Fields, now_ms: int, /
    ) -> Updates | None: ...
    def are_canonical(self, states: Sequence[bytes], /) -> bool: ...
    def shapes_of(self, states: Sequence[bytes], now_ms: int, magic: bytes, /) -> bytes: ...
    def values_of(self, states: Sequence[bytes], /) -> tuple[list[bytes], list[int]]: ...
    def highest_writers(self, states: list[bytes], /) -> list[bytes] | None: ...
    def overwriting_all(
        self, keys: list[bytes], old: list[bytes], saved: list[bytes], writer: bytes, now_ms: int, /
    ) -> list[bytes] | None: ...
    def partitions_of(self, keys: Sequence[bytes], partitions: int, /) -> list[int]: ...
    def item_for(self, items: list[Any], key: bytes, /) -> Any: ...
    def mark_stale(self, stale: dict[int, bytearray], dirty: list[DirtyKeys], /) -> None: ...
    def digests(self, states: list[bytes], slow: Callable[[bytes], bytes], /) -> list[bytes]: ...
    def find_stale(
        self, keys: Sequence[bytes], start: int, stop: int, stale: Buffer, /
    ) -> list[tuple[int, bytes]]: ...
    def entries(
        self, states: _Map, keys: list[bytes], start: int, max_bytes: int, /
    ) -> tuple[bytes, int, int]: ...
    def record_frame(
        self,
        partitions: Sequence[int],
        keys: Sequence[bytes],
        states: Sequence[bytes | None],
        hints: Sequence[bytes | None],
        seed: int,
        segment: int,
        offset: int,
        position: int,
        max_bytes: int,
        /,
    ) -> bytes | None: ...
    def fill(self, table: _Map, partition: int, rows: int, /, *columns: Buffer) -> bool: ...
    def replay(self, log: Buffer, at: int, /, *state: object) -> tuple[int, int, int, int, int]: ...
    def types_of(self, items: Iterable[object], /) -> set[type]: ...
    def length_of(self, items: Sequence[Sized | None], /) -> int: ...
    def longest_of(self, items: Sequence[Sized | None], /) -> int: ...
    def put_ids(self, seed: bytes, count: int, /) -> list[bytes]: ...
    def written_of(self, kind: type[_T], contexts: list[bytes], /) -> list[_T]: ...
    def load_openssl(self, path: str, version: int, /) -> bool: ...
    def native_cipher(self, ssl_socket: object, /) -> Cipher | None: ...

class Table(_Map):
    content: int
    memory: int
    tombstone_memory: int
    tombstones: int
    expiring: int
    unpacked: int
    hashed: int
    def hold_registers(self) -> None: ...
    def refresh(self, keys: int, size: int, /) -> bool: ...
    def digests(self, width: int, /) -> bytes: ...
    def fingerprints(self, leaves: bytes, /) -> bytes: ...
    def select(
        self,
        leaves: bytes,
        known: bytes,
        after: bytes,
        only_deleted: bool,
        most: int,
        expired_ms: int,
        /,
    ) -> list[bytes]: ...
    @staticmethod
    def read_block(
        tables: list[_Map],
        partitions: list[int],
        keys: list[bytes],
        max_bytes: int,
        logged: dict[bytes, bytes | None],
        /,
    ) -> tuple[list[bytes], list[int], list[bytes], int, int]: ...
    def listed(self) -> Sequence[bytes]: ...
    def garbage(
        self, end: int, count: int, expired_ms: int, quiet_ms: int, grace_ms: int, backups: bytes, /
    ) -> tuple[int, list[bytes], list[bytes], list[bytes], list[bytes], int]: ...
    def arrange(self, keys: int, /) -> int: ...
    def unarranged(self) -> None: ...
    def count_dead(self, wall_ms: int, step: int, /) -> tuple[int, int, int]: ...
    def defragment(self, cursor: int, budget: int, /) -> tuple[int | None, int]: ...
    @staticmethod
    def first_not_dead(
        tables: list[_Map], prefix: bytes, after: bytes, most: int, wall_ms: int, /
    ) -> bytes | None: ...
    @staticmethod
    def ranged(
        tables: list[_Map],
        prefix: bytes,
        after: bytes,
        most: int,
        with_states: bool,
        strips_simple: bool = False,
        /,
    ) -> tuple[list[bytes], list[bytes]]: ...

class Node:
    changes: FastChanges | None
    def __init__(
        self,
        maps: list[_Map],
        results: type[FastResults],
        max_mint_ms: int,
        batch_bytes: int,
        siblings: int,
        sibling_bytes: int,
        /,
    ) -> None: ...
    def begin(
        self,
        writer_prefix: bytes,
        last_key_epoch: array[int],
        ended_keys: set[bytes],
        young_put_ids: _Map,
        old_put_ids: _Map,
        owned: Set[int],
        doubted: Set[int],
        epochs: tuple[bytes | None, ...],
        hints: dict[bytes, bytes],
        hint_room: int,
        delta_threshold: int,
        now_ms: int,
        wall_ms: int,
        knows_time: bool,
        expired_ms: int,
        pruned_keys: Mapping[bytes, object],
        /,
    ) -> None: ...
    def set_time_offset(self, offset_s: float, /) -> None: ...
    def merge_block(
        self, keys: list[bytes], partitions: list[int], states: list[bytes], row: int, /
    ) -> int: ...
    def begin_exact(
        self,
        maps: list[_Map],
        voting: dict[int, bytes],
        pending: Mapping[bytes | int, object],
        timers: Timers,
        /,
    ) -> None: ...
    def take(self, payload: memoryview, /) -> bool | None: ...
    def take_frames(self, chunk: bytes, /) -> int: ...
    def end(self) -> FastResults: ...
    def record_latency(self, replies: bytes, seconds: float, /) -> None: ...
    def latencies(self) -> tuple[_Histogram, ...]: ...

class Coordinator:
    sample_interval: int
    slow_s: float
    def take_activity(
        self,
    ) -> tuple[
        list[tuple[object, int, bytes, int]] | None,
        tuple[object, int, int, bytes, int, float, float, list[int]] | None,
        int,
    ]: ...
    in_flight: int
    unanswered: int
    load: int
    python_load: int
    waiting: int
    deletes: int
    recent_ms: int
    time_offset_s: float
    exact_quorum: int
    has_timer: int
    needs_timer: int
    exact_margin_s: float
    overdue_after_s: float
    degraded_puts: int
    degraded_deletes: int
    digest_above: int
    repairs_left: int
    lingering: int
    max_lingering: int
    min_timeout_to_wait_s: float
    def __init__(
        self,
        mac_key: bytes,
        token_prefix: bytes,
        key_bytes: int,
        value_bytes: int,
        batch_keys: int,
        batch_bytes: int,
        linger_s: float,
        r: int,
        w: int,
        /,
    ) -> None: ...
    def set_callbacks(
        self, now: _Clock, wall: _Clock, end: Callable[[_Results], None], /
    ) -> None: ...
    def set_routes(self, route_of: tuple[int, ...], routes: tuple[_Route, ...], /) -> None: ...
    def sign_with(self, mac_key: bytes, token_prefix: bytes, /) -> None: ...
    def connect(
        self,
        index: int,
        connection: object,
        distance_s: float,
        inline: InlineConnection | None = None,
        rank: int = 0,
        node: bytes = b"",
        /,
    ) -> None: ...
    def begin(self, now: float, wall_ms: int, /) -> None: ...
    def begin_chunk(self, size: int, /) -> bool: ...
    def submit(
        self,
        request: FastPathRequest,
        columns: _Row,
        kind: int,
        is_strict: bool,
        quorum: int,
        /,
    ) -> int: ...
    def submit_frames(self, admit: _Admit, chunk: bytes, /) -> int: ...
    def submit_payload(self, admit: _Admit, payload: memoryview, /) -> bool: ...
    def take(self, index: int, payload: memoryview, /) -> bool: ...
    def take_frames(self, index: int, chunk: bytes, /) -> int: ...
    def take_waiting(self, before: float, /) -> tuple[Any, bytes] | None: ...
    def take_lingering(
        self, before: float, /
    ) -> list[tuple[tuple[int, ...], bytes, int, bytes, float]]: ...
    def fall_back(self) -> None: ...
    def fall_back_if_answered(self, before: float, /) -> bool: ...
    def fall_back_if_late(self, now: float, tick_s: float, /) -> None: ...
    def set_hedging(
        self,
        is_exact: bool,
        usual_s: float,
        has_budget: bool,
        slow: frozenset[bytes],
        indexes: tuple[int, ...],
        /,
    ) -> None: ...
    def late_at(self) -> float: ...
    def fall_back_to_hedge(self, is_exact: bool, now: float, most: int, /) -> int: ...
    def end(self) -> _Results | None: ...
    def end_chunk(self, connection: object, /) -> None: ...
    def fall_back_if_overdue(self, is_exact: bool, index: int, now: float, /) -> None: ...
    def write_waits(
        self, is_exact: bool, now: float, of_all: bool = False, /
    ) -> list[tuple[int, float]]: ...
    def write_latencies(self, is_exact: bool, /) -> tuple[int, list[tuple[int, float]]]: ...
    def exact_outcomes(self) -> list[tuple[int, int, int]]: ...
    def stale_reads(self) -> tuple[list[tuple[bytes, int]], list[int]]: ...
    def stats(self) -> tuple[tuple[int, _Histogram], ...]: ...

class InlineServer:
    chunks: int
    ends: int
    turns: int
    def __init__(self, now: _Clock | None = None, wall_ms: _Clock | None = None, /) -> None: ...
    def admit_callers(
        self, epoll: int, local: InlineConnection, nodes: tuple[object, ...], has_calls: bool, /
    ) -> bool: ...
    def end(self) -> None: ...

class InlineConnection:
    is_closed: bool
    pinger: object
    def __init__(
        self,
        server: InlineServer,
        connection: object,
        write: Callable[[bytes], int] | None = None,
        cipher: object = None,
        /,
    ) -> None: ...
    def bind(self, path: Node | Coordinator | None, handler: object, index: int, /) -> None: ...
    def receive(self, chunk: bytes, /) -> None: ...
    def receive_more(self, chunk: bytes, /) -> None: ...
    def beat(self) -> float | None: ...
    def signal(self) -> bool: ...

class Poller:
    def __init__(
        self,
        epoll: int,
        server: InlineServer,
        connections: dict[int, InlineConnection],
        on_error: Callable[[Any, BaseException], None],
        /,
    ) -> None: ...
    def wait(self, seconds: float | None, /) -> list[tuple[int, int]]: ...
    def serve(self, seconds: float, /) -> list[tuple[int, int]] | None: ...

class SyncThread:
    event: int
    def start(self, fd: int, frame: bytes, lease_end_s: float, /) -> None: ...
    def result(self) -> tuple[bool, int, float] | None: ...
    def close(self) -> None: ...

class Cipher:
    is_ended: bool
    problem: str | None
    def encrypt(self, plain: Buffer, /) -> bytes: ...
    def decrypt(self, records: bytes, /) -> bytes: ...

class Sender:
    connection: Any
    has_socket: bool
    is_open: bool
    is_pipelined: bool
    takes_degraded_gets: bool
    takes_degraded_puts: bool
    is_used: bool
    in_order: bool
    waiting: int
    contended_at: float
    late_s: float
    life_s: float
    sent_at: float
    default_s: float
    late_at: float
    max_bytes: int
    def __init__(
        self,
        connection: object,
        loop: AbstractEventLoop,
        now: _Clock,
        on_first: Callable[..., None],
        on_fallback: Callable[..., None],
        /,
    ) -> None: ...
    # This is `sender_submit` in client/sender.c.
    def submit(self, row: _Row, options: _Row, is_exact: bool = False, /) -> Future[Any] | None: ...
    # This is `sender_call` in client/direct.c.
    def call(self, row: _Row, options: _Row, waiter: object, is_exact: bool, /) -> Any: ...
    def borrow(self, socket: _Row, local: InlineConnection = ..., /) -> None: ...
    def give_back(self) -> tuple[int, bytes, bool]: ...
    def begin(self, size: int, /) -> bool: ...
    def take(self, payload: memoryview, /) -> bool: ...
    def take_frames(self, chunk: bytes, /) -> int: ...
    def end(self, connection: object, /) -> None: ...
    def detach(self) -> tuple[int, _Row, _Row, Any, int, float, float] | None: ...
    def latencies(self) -> tuple[int, float, float]: ...

class FoundBase:
    degraded: bool
    value: bytes | None
    def __init__(
        self, state: bytes | None, mac: bytes, degraded: bool, resolver: object = None
    ) -> None: ...
    @classmethod
    def all_of(
        cls,
        states: Sequence[bytes | None],
        macs: Sequence[bytes],
        degraded: Sequence[bool],
        resolver: object,
        /,
    ) -> list[Self]: ...
