"""Tests that a coordinator's fast path behaves exactly like its slow path."""

import asyncio
import contextlib
import random
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import claim, partition_of
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.exact import ClientExact
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Code,
    Mint,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.settings import Limits
from dynamo_ray.core.versions.version import decode
from dynamo_ray.server.coordinator import server
from dynamo_ray.server.coordinator.embedded import LocalConnection
from dynamo_ray.wire.frames import HEADER_BYTES, pack
from dynamo_ray.wire.options import ignore
from tests.core.histories import ticket
from tests.native.coordinator_paths import (
    CONFIG,
    MEMBERS,
    NODES,
    RING,
    Clock,
    Cluster,
    Expiries,
    compiled,
    counted,
    messages_during_hang,
    outcome,
    puts,
)
from tests.native.coordinator_paths import clock as clock  # a fixture
from tests.native.node_paths import NOW_MS, SETTINGS, WALL_MS

TWO = RequestOptions(2, False)


def request(rng: random.Random, keys: list[bytes], contexts: list[bytes], plain: float) -> Any:
    """Return a random read or put. `plain` is the share of puts with a ticket, and no TTL."""
    some = tuple(rng.choices(keys, k=rng.choice((1, 1, 1, 2, 7, 30))))
    quorum, strict = rng.choice((0, 0, 0, 1, 2, 3, 4)), rng.random() < 0.2
    if rng.random() < 0.4:
        return rng.choice((ClientGet, ClientGet, ClientClocks))(
            some, RequestOptions(quorum, strict)
        )
    is_plain = rng.random() < plain
    values = [rng.randbytes(rng.choice((0, 3, 100, 20_000 if plain < 1 else 9000))) for _ in some]
    return ClientPut(
        some,
        tuple(one if is_plain or rng.random() < 0.8 else None for one in values),
        tuple(b"" if is_plain else rng.choice([b"", *contexts]) for _ in some),
        tuple(rng.randbytes(16) + (ticket(rng.getrandbits(40)) if is_plain else b"") for _ in some),
        tuple(0 if is_plain else rng.choice((0, 5000)) for _ in some),
        RequestOptions(quorum, strict),
    )


def play(seed: int, clock: Clock, with_fast_path: bool, plain: float, faults: float) -> Cluster:
    """Run 60 steps of random requests and faults, and return the resulting cluster.

    The random choices depend on the number of queued messages, so any difference between the paths
    changes the rest of the run. The fast path handles its own replies in a chunk first. Replies are
    therefore batched only if all requests are simple and no get overlaps a put.
    """
    clock.now = NOW_MS / 1000
    rng, cluster = random.Random(seed), Cluster(clock, with_fast_path)
    keys = [b"key %d" % i for i in range(rng.choice((2, 20, 200)))]
    contexts: list[bytes] = []
    for number in range(60):
        clock.wall_ms = WALL_MS + 1000 * number  # some values expire
        message = request(rng, keys, contexts, plain)
        if plain == 1 and isinstance(message, ClientGet):
            cluster.drain(together=True)
        if rng.random() < 0.3:
            cluster.ask(number, message)
        else:
            requests = [(number, message)]
            while plain < 1 and rng.random() < 0.3:
                number += 100
                requests.append((number, request(rng, keys, contexts, plain)))
            timeout_s = 0.0 if faults and rng.random() < 0.1 else 1.0
            cluster.ask_by_wire(requests, rng.choice((0, 0, 5, 12, 100)), timeout_s)
        if plain == 1 and isinstance(message, ClientGet):
            cluster.drain(together=True)
        while cluster.waiting and rng.random() < 0.9:
            count = min(len(cluster.waiting), rng.choice((1, 1, 3, 20)) if plain == 1 else 1)
            picked = rng.sample(range(len(cluster.waiting)), count)
            ways = ("refused", "expired", "nonsense", "lost")
            cluster.pass_on(picked, rng.choice(ways) if rng.random() < faults else "")
        if rng.random() < faults:
            clock.now += rng.choice((0.01, 0.11, 0.3, 1.5))
            cluster.tick()
        if rng.random() < faults / 2:
            node = rng.choice(NODES)
            (cluster.connect if node in cluster.suspected else cluster.lose)(node)
        # The order of simultaneous answers is arbitrary.
        latest = sorted(cluster.answers, key=lambda one: (one[0] % 100, one[0]))[-3:]
        returned = [getattr(done, "contexts", ()) for _, done in latest]
        contexts = [one for column in returned for one in column if one]
    cluster.drain(together=plain == 1)
    return cluster


@pytest.mark.extended
@compiled
@pytest.mark.parametrize(("plain", "faults"), [(1, 0), (0.8, 0), (0.8, 0.02), (0.8, 0.2)])
def test_coordinator_gives_same_results_with_and_without_fast_path(
    clock: Clock, plain: float, faults: float
) -> None:
    async def scenario() -> None:
        begun = framed = left = 0
        for seed in range(12):
            with_it, without = (play(seed, clock, one, plain, faults) for one in (True, False))
            assert outcome(with_it) == outcome(without), seed
            begun, left = begun + with_it.begun, left + with_it.left - with_it.doubted
            framed += with_it.framed
        assert begun > 12 * (20 if faults < 0.2 else 2), "too few requests took the fast path"
        assert begun > framed > begun / 3, "expected both framed and in-process requests"
        assert left > 20 if plain < 1 else left == 0, "expected fallbacks only with non-simple puts"

    asyncio.run(scenario())


def put_of_new_keys(rng: random.Random) -> ClientPut:
    count = rng.choice((1, 1, 1, 1, 2, 2, 12, 65))
    keys, its_ticket = [rng.randbytes(16) for _ in range(count)], rng.choice((ticket(1), b""))
    options = RequestOptions(rng.choice((1, 2)), rng.random() < 0.3)
    ids = [key + its_ticket for key in keys]
    return ClientPut(keys, keys, [b""] * count, ids, [0] * count, options)


@pytest.mark.extended
@compiled
def test_both_paths_hedge_a_put_at_the_same_moment_and_node(clock: Clock) -> None:
    async def mints(seed: int, with_fast_path: bool) -> list[tuple[Any, ...]]:
        clock.now = NOW_MS / 1000
        cluster = Cluster(clock, with_fast_path)
        sent = messages_during_hang(cluster, seed, put_of_new_keys)
        hedges.append(min(cluster.left, cluster.server.coordinator.hedging.hedged_writes))
        return [one for one in sent if one[2][HEADER_BYTES + 1] == Mint.KIND]

    hedges: list[int] = []
    for seed in range(12):
        assert asyncio.run(mints(seed, True)) == asyncio.run(mints(seed, False)), seed
    assert sum(hedges) > 24, "too few puts of the fast path were hedged"


@pytest.mark.extended
@compiled
@pytest.mark.parametrize("count", [1, 8, 9, 64, 65])
def test_mints_of_a_lone_request_have_the_same_deadlines_on_both_paths(clock, count) -> None:
    async def scenario(with_fast_path):
        cluster, keys = Cluster(clock, with_fast_path), [b"%16d" % n for n in range(count)]
        cluster.ask_by_wire([(0, ClientPut(keys, keys, [b""] * count, keys, [0] * count, TWO))])
        assert cluster.begun == with_fast_path and cluster.expiries
        return Expiries(sorted(cluster.expiries))

    assert asyncio.run(scenario(True)) == asyncio.run(scenario(False))


@pytest.mark.extended
@compiled
def test_fast_path_hashes_keys_and_values_of_any_length_like_python(clock: Clock) -> None:
    """The C code hashes short inputs in batches, which must not change owners or contexts."""

    async def scenario(order: random.Random) -> None:
        short, mixed = [*range(1, 56)], [*range(50, 140), *30 * [16]]
        sizes = order.sample(short, len(short)) + order.sample(mixed, len(mixed))
        keys = tuple(dict.fromkeys(order.randbytes(size) for size in sizes))
        values, ids = (
            tuple(order.randbytes(size) for size in some) for some in (sizes, 200 * [16])
        )
        rows = [column[: len(keys)] for column in (values, ids)]
        outcomes = []
        for with_fast_path in (True, False):
            clock.now, cluster = NOW_MS / 1000, Cluster(clock, with_fast_path)
            for number in range(2):
                nothing = (b"",) * len(keys), (0,) * len(keys)
                put = ClientPut(keys, rows[0], nothing[0], rows[1], nothing[1], TWO)
                cluster.ask_by_wire([(2 * number, put)])
                cluster.drain(together=True)
                cluster.ask_by_wire([(2 * number + 1, ClientGet(keys, TWO))])
                cluster.drain(together=True)
                rows = [column[::-1] for column in rows]
            assert cluster.begun == 4 * with_fast_path and len(cluster.answers) == 4
            outcomes.append(outcome(cluster))
        assert outcomes[0] == outcomes[1]

    for seed in range(4):
        asyncio.run(scenario(random.Random(seed)))


@pytest.mark.extended
@compiled
def test_fast_path_hands_a_stalled_put_to_python_for_retry_but_keeps_a_get_until_it_times_out(
    clock: Clock,
) -> None:
    """Handing every slow request to the slow path would make a busy coordinator busier."""

    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path=True)
        cluster.ask(0, ClientGet((b"key",), TWO))
        cluster.ask(
            1,
            ClientPut((b"key",), (b"value",), (b"",), (b"i" * 16,), (0,), TWO),
        )
        for after_s, mints, left in ((0.09, 1, 0), (0.11, 2, 1), (0.8, 2, 1)):
            clock.now = NOW_MS / 1000 + after_s
            cluster.tick()
            sent = [frame for _, frame in cluster.said if frame[HEADER_BYTES + 1] == Mint.KIND]
            assert (len(sent), cluster.left) == (mints, left), after_s
        clock.now += 0.2  # past the deadline
        cluster.tick()
        assert cluster.left == 2

    asyncio.run(scenario())


@pytest.mark.extended
@compiled
@pytest.mark.parametrize("with_fast_path", [True, False], ids=["C", "Python"])
@pytest.mark.parametrize("pause_s", [0.5, 3.5, 4.5, 3600])
def test_copies_of_a_put_expire_in_time_even_if_the_coordinator_was_suspended(
    clock: Clock, with_fast_path: bool, pause_s: float
) -> None:
    """A later copy could revive a key whose tombstone has been removed."""

    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path)
        cluster.ask(0, ClientPut((b"key",), (b"value",), (b"",), (b"i" * 16,), (0,), TWO), 1.0)
        end_ms = 1000 * (clock.now + 1.0 + 2 * SETTINGS.times.linger_s)
        clock.now += pause_s
        cluster.pass_on([0], "")  # the reply to the mint is read before the next tick
        assert len(cluster.waiting) == (2 if 1000 * clock.now < end_ms else 0)
        assert max(cluster.expiries) <= end_ms

    asyncio.run(scenario())


def overwritten(clock: Clock, with_fast_path: bool) -> Any:
    """Overwrite a key while its first owner is slow, and return the values that remain."""
    begin = clock.now = NOW_MS / 1000
    cluster, ids = Cluster(clock, with_fast_path), iter(range(99))

    def put(key: bytes, value: bytes) -> None:
        number = next(ids)
        put_id = number.to_bytes(16, "big")
        message = ClientPut((key,), (value,), (b"",), (put_id + ticket(number),), (0,), TWO)
        cluster.ask(number, message, 2.0)

    def pass_s(seconds: float) -> None:
        clock.now += seconds
        cluster.tick()

    owners = RING.owners(partition_of(b"key", SETTINGS.partitions))
    keys = (b"other %d" % number for number in range(999))
    other = next(
        key for key in keys if RING.owners(partition_of(key, SETTINGS.partitions)) == owners
    )
    put(b"key", b"before")
    cluster.drain(together=False)
    pass_s(0.2)
    put(other, b"late")
    clock.now += 0.2
    put(b"key", b"first")
    while clock.now < begin + 0.8:
        pass_s(0.05)
    cluster.drain(together=False)
    for _ in range(20):
        pass_s(0.1)
        cluster.drain(together=False)
    cluster.lose(owners[0])
    put(b"key", b"second")
    cluster.drain(together=False)
    pass_s(0.2)
    cluster.connect(owners[0])
    cluster.drain(together=False)
    cluster.ask(99, ClientGet((b"key",), TWO), 2.0)
    cluster.drain(together=False)
    return [version.payload for version in decode(dict(cluster.answers)[99].states[0]).versions]


@pytest.mark.extended
@compiled
def test_put_handed_from_c_to_python_does_not_resurrect_an_overwritten_value(clock: Clock) -> None:
    """When a put falls back to Python, the slow path must know of the mint already sent."""

    async def scenario() -> None:
        assert overwritten(clock, with_fast_path=False) == [b"second"]
        assert overwritten(clock, with_fast_path=True) == [b"second"]

    asyncio.run(scenario())


@compiled
def test_error_in_an_answer_callback_does_not_block_other_answers(clock: Clock) -> None:
    async def scenario() -> None:
        cluster, keys = Cluster(clock, with_fast_path=True), [b"key"]

        def fail(number: int, reply: Any) -> None:
            Cluster._answered(cluster, number, reply)
            raise ValueError("a fault of the caller's")

        cluster._answered = fail  # type: ignore[method-assign]
        for number in range(5):
            cluster.ask(number, ClientGet(tuple(keys), TWO))
        cluster.drain(together=True)
        assert sorted(number for number, _ in cluster.answers) == list(range(5))
        assert cluster.begun == 5 and not cluster.left

    asyncio.run(scenario())


@pytest.mark.extended
@compiled
@pytest.mark.parametrize("by_frame", [False, True], ids=["message", "frame"])
def test_request_made_in_an_answer_callback_is_answered(clock: Clock, by_frame: bool) -> None:
    """An embedded coordinator's client sends queued requests from inside the callback."""

    async def scenario() -> None:
        cluster, waiting = Cluster(clock, with_fast_path=True), list(range(21, 41, 2))
        inside = LocalConnection(cluster.server)
        inside.interceptor = SimpleNamespace(begin=lambda size: False)
        answered: list[int] = []

        def ask(call: int, key: bytes, strict: bool) -> None:
            message, expires = ClientGet((key,), RequestOptions(2, strict)), clock.now + 1
            if by_frame:
                fields = int(expires * 1000), *to_fields(message)
                inside.await_call(call, partial(on_answer, call), ignore, 1.0)
                inside.send_now(pack((call, message.KIND, *fields)), call)
            else:
                cluster.server.ask(message, expires, partial(on_answer, call), inside)

        def on_answer(call: int, *reply: Any) -> None:
            answered.append(call)
            if waiting:
                ask(waiting.pop(), b"other %d" % call, strict=False)

        owners = RING.owners(partition_of(b"key", SETTINGS.partitions))
        cluster.lose(owners[0])
        for call in range(1, 11, 2):
            ask(call, b"key", strict=True)
        assert cluster.begun == 5
        cluster.gather_all()
        third = [at for at, message in enumerate(cluster.waiting) if message[0] == owners[2]]
        cluster.pass_on(third, "")
        assert not answered
        cluster.lose(owners[1])  # now a quorum of two is impossible
        ask(11, b"key", strict=False)
        cluster.gather_all()
        cluster.drain(together=False)
        assert sorted(answered) == [*range(1, 13, 2), *range(21, 41, 2)]

    asyncio.run(scenario())


@compiled
def test_fast_path_uses_a_new_ring_even_if_a_request_is_made_while_the_ring_changes(
    clock: Clock,
) -> None:
    """An embedded coordinator's client sends queued requests from inside an answer's callback."""

    async def scenario() -> None:
        cluster, get = Cluster(clock, with_fast_path=True), ClientGet((b"key",), TWO)
        coordinator, limit = cluster.server, cluster.server.exact_requests._limit
        partition = partition_of(b"key", SETTINGS.partitions)
        staying = tuple(one for one in MEMBERS if one.node != RING.owners(partition)[0])
        ring = claim(staying, SETTINGS.partitions, SETTINGS.n)
        # The ring change finds a queued write that has expired, and refuses it.
        ids = [bytes([number]) * 16 for number in range(64)]  # too many to skip the queue
        write = ClientExact([b"key"] * 64, [1] * 64, [b""] * 64, [None] * 64, [0] * 64, ids)
        size, limit.size = limit.size, 0
        coordinator.ask(write, clock.now + 1, lambda reply: cluster.ask(0, get), "client")
        limit.size, clock.now = size, clock.now + 2
        coordinator.placement = SimpleNamespace(ring=ring, view=View())  # type: ignore[assignment]
        coordinator.on_view(ring_changed=True)
        assert cluster.begun == 1
        cluster.waiting.clear()
        cluster.ask(1, get)
        assert cluster.begun == 2
        assert {node for node, *_ in cluster.waiting} == set(ring.owners(partition))

    asyncio.run(scenario())


@pytest.mark.extended
@compiled
@pytest.mark.parametrize("with_fast_path", [True, False], ids=["C", "Python"])
def test_answer_over_the_clients_frame_limit_is_refused_as_too_long(
    clock: Clock, with_fast_path: bool
) -> None:
    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path)
        put = ClientPut((b"key",), (b"v" * 9000,), (b"",), (b"i" * 16,), (0,), TWO)
        cluster.ask_by_wire([(0, put)])
        cluster.drain(together=True)
        cluster.client._max_frame = 8000
        cluster.ask_by_wire([(1, ClientGet((b"key",), TWO))])
        cluster.drain(together=True)
        assert [type(reply) for _, reply in cluster.answers] == [PutDone, Refused]
        assert cluster.answers[1][1].code == Code.TOO_LONG
        assert cluster.framed == 2 * with_fast_path
        ends = [row for row in counted(cluster)["dynamo_operations_total"] if row[-1]]
        assert ends == [["get", "invalid", 1], ["put", "ok", 1]]

    asyncio.run(scenario())


BEYOND = {
    "no key to put": puts(1, key=b""),
    "a long key to put": puts(1, key=b"k" * 21),
    "no key to get": ClientGet((b"",)),
    "a long key to get": ClientGet((b"k" * 21,)),
    "a long value": puts(101),
    "many keys to put": puts(1, 1, 1, 1),
    "many keys to get": ClientGet((b"1", b"2", b"3", b"4")),
    "much together": puts(90, 90, 90),
    "more answers than can be counted": ClientGet((b"key",), RequestOptions((1 << 32) + 1, False)),
}


@pytest.mark.extended
@compiled
@pytest.mark.parametrize("message", BEYOND.values(), ids=BEYOND)
def test_fast_path_passes_requests_over_a_size_limit_to_the_python_coordinator(
    clock: Clock, monkeypatch: pytest.MonkeyPatch, message: Any
) -> None:
    """The coordinator must enforce the limit itself, because the test's nodes would not."""
    limits = Limits(key_bytes=20, value_bytes=100, batch_keys=3, batch_bytes=250)
    config = replace(CONFIG, settings=replace(SETTINGS, limits=limits))
    monkeypatch.setattr("tests.native.coordinator_paths.CONFIG", config)

    async def scenario() -> None:
        answers = []
        for with_fast_path in (True, False):
            cluster = Cluster(clock, with_fast_path)
            cluster.ask_by_wire([(0, message), (1, puts(100, 100, 50, key=b"k" * 18))])
            cluster.drain(together=True)
            assert len(cluster.answers) == 2
            answers.append([reply for number, reply in cluster.answers if number == 0])
            assert cluster.framed == with_fast_path, "only the valid put should take the fast path"
        assert answers[0] == answers[1]

    asyncio.run(scenario())


@compiled
@pytest.mark.parametrize("with_fast_path", [True, False], ids=["C", "Python"])
def test_stopping_coordinator_refuses_new_requests(clock: Clock, with_fast_path: bool) -> None:
    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path)
        cluster.server.leaving = True
        put = ClientPut((b"key",), (b"value",), (b"",), (b"i" * 16,), (0,), TWO)
        cluster.ask_by_wire([(0, put), (1, ClientGet((b"key",), TWO))])
        assert cluster.answers == [(0, server.SHUTTING_DOWN), (1, server.SHUTTING_DOWN)]
        assert not cluster.waiting

    asyncio.run(scenario())


@pytest.mark.extended
@compiled
def test_fast_path_reads_damaged_requests_like_python_or_skips_them(clock: Clock) -> None:
    """Each truncated or corrupted request is either skipped or decoded as Python decodes it."""

    async def scenario() -> None:
        rng, begun, left = random.Random(7), 0, 0
        keys = [b"key %d" % i for i in range(30)]
        for _ in range(40):
            cluster = Cluster(clock, with_fast_path=True)
            line: Any = cluster.client.interceptor
            for number in range(1, 100):
                message = request(rng, keys, [], 1.0)
                expires_ms = int(clock.now * 1000) + 1000
                frame = pack((number, message.KIND, expires_ms, *to_fields(message)))
                payload = bytearray(frame[HEADER_BYTES:])
                if rng.random() < 0.2:
                    del payload[rng.randint(0, len(payload)) :]
                for _ in range(rng.choice((0, 1, 3)) if payload else 0):
                    payload[rng.randrange(min(len(payload), 80))] = rng.randrange(256)
                assert line.begin(len(frame))
                is_begun = line.take(memoryview(payload))
                line.end(cluster.client)
                begun, left = begun + is_begun, left + (not is_begun)
                cluster.waiting.clear()
                cluster.gather_all()
                columns = [msgpack.unpackb(one[HEADER_BYTES:])[4] for *_, one in cluster.waiting]
                assert is_begun == bool(columns)
                if is_begun:
                    _, kind, _, *fields = msgpack.unpackb(payload)
                    read = from_fields(kind, fields)
                    assert {key for column in columns for key in column} == set(read.keys)
        assert begun > 1000 and left > 1000

    asyncio.run(scenario())


@pytest.mark.extended
@compiled
def test_coordinator_fast_path_survives_damaged_replies(clock: Clock) -> None:
    """A truncated or corrupted reply at worst makes its request fall back to Python."""

    async def scenario() -> None:
        rng, taken, left = random.Random(5), 0, 0
        keys = [b"key %d" % i for i in range(30)]
        for _ in range(400):
            cluster = Cluster(clock, with_fast_path=True)
            coordinator_fast_path: Any = cluster.server._fast_path
            for number in range(4):
                cluster.ask(number, request(rng, keys, [], 1.0))
            while cluster.waiting and coordinator_fast_path.in_flight:
                node, _, _, frame = cluster.waiting.pop()
                payload = bytearray(cluster.nodes[node].ask(frame)[HEADER_BYTES:])
                if rng.random() < 0.3:
                    del payload[rng.randint(0, len(payload)) :]
                for _ in range(rng.choice((0, 1, 3)) if payload else 0):
                    payload[rng.randrange(min(len(payload), 80))] = rng.randrange(256)
                coordinator_fast_path._compiled.begin(clock.now, WALL_MS)
                is_taken = coordinator_fast_path._compiled.take(
                    coordinator_fast_path._indexes[node], payload
                )
                taken, left = taken + is_taken, left + (not is_taken)
                if is_taken:
                    _, kind, *fields = msgpack.unpackb(payload)
                    assert not isinstance(from_fields(kind, fields), Refused)
                cluster.gather_all()
            coordinator_fast_path._compiled.fall_back()
            coordinator_fast_path._compiled.end()
            assert not coordinator_fast_path.in_flight
        assert taken > 100 and left > 100

    asyncio.run(scenario())


@compiled
def test_request_is_answered_or_passed_to_python_if_an_allocation_fails(clock: Clock) -> None:
    """Each allocation during a put, from request to answer, is made to fail in turn."""
    memory = pytest.importorskip("_testcapi")

    async def scenario() -> None:
        keys = tuple(b"key %d" % i for i in range(12))
        columns = keys, keys, (b"",) * 12, tuple(bytes([i]) * 16 for i in range(12)), (0,) * 12
        failed: list[bool] = []
        for failing in range(1000):
            cluster = Cluster(clock, with_fast_path=True)
            coordinator_fast_path: Any = cluster.server._fast_path
            coordinator_fast_path._load_routes()
            native, ticket = (
                coordinator_fast_path._compiled,
                SimpleNamespace(deadline=clock.now + 1),
            )
            native.begin(clock.now, WALL_MS)
            memory.set_nomemory(failing, failing + 1)
            try:
                is_begun = native.submit(ticket, columns, ClientPut.KIND, False, 1)
            except MemoryError:
                is_begun = False
            memory.remove_mem_hooks()
            if not is_begun:
                assert native.in_flight == 0
                continue
            native.has_timer = 1
            first = native.end()
            cluster.gather_all()
            replies = [
                (
                    coordinator_fast_path._indexes[node],
                    cluster.nodes[node].ask(frame)[HEADER_BYTES:],
                )
                for node, _, _, frame in cluster.waiting
            ]
            memory.set_nomemory(failing, failing + 1)
            with contextlib.suppress(MemoryError):
                for reply in replies:
                    native.take(*reply)
            memory.remove_mem_hooks()
            native.fall_back()
            answers, left = first or native.end()
            assert len(answers) + sum(not is_answered for _, is_answered, *_ in left) == 1, failing
            failed.append(not answers)
            if not any(failed[-10:]):
                break
        assert any(failed) and not any(failed[-10:]), "the loop ended before the last allocation"

    asyncio.run(scenario())


@compiled
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_connection_is_closed_if_a_memory_error_keeps_a_request_from_being_sent(
    clock: Clock,
) -> None:
    """If an unsent call left the connection open, the next call would reuse its id."""
    memory = pytest.importorskip("_testcapi")

    async def scenario() -> None:
        closed = 0
        for failing in range(40):
            cluster = Cluster(clock, with_fast_path=True)
            coordinator_fast_path: Any = cluster.server._fast_path
            coordinator_fast_path._load_routes()
            native, ticket = (
                coordinator_fast_path._compiled,
                SimpleNamespace(deadline=clock.now + 1),
            )
            connections = [cluster.server.peers[node].connection for node in NODES]
            native.begin(clock.now, WALL_MS)
            keys = tuple(b"key %d" % i for i in range(99))
            assert native.submit(ticket, (keys,), ClientGet.KIND, False, 2)
            with contextlib.suppress(MemoryError):
                memory.set_nomemory(failing, failing + 1)
                native.end()
            memory.remove_mem_hooks()
            for connection in connections:
                assert connection is not None
                wire: Any = connection._transport
                assert bool(wire.written) != (connection.closed_by is not None), failing
                closed += connection.closed_by is not None
        assert closed

    asyncio.run(scenario())


@pytest.mark.extended
@compiled
def test_retried_put_reaches_the_node_with_its_retry_flag(clock: Clock) -> None:
    """The C code handles only first attempts, so a retry must keep its flag on the slow path."""

    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path=True)
        again = RequestOptions(0, False, again=True)
        put = ClientPut((b"key",), (b"value",), (b"",), (b"i" * 16,), (0,), again)
        cluster.ask(0, put)
        cluster.ask_by_wire([(1, put)])
        mints = [msgpack.unpackb(frame[HEADER_BYTES:]) for _, frame in cluster.said]
        assert [mint[-1] for mint in mints] == [True, True]

    asyncio.run(scenario())
