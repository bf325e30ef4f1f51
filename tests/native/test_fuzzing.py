"""Fuzz tests that feed corrupted input to the C parsers of the fast path.

They assert little themselves. Under `make sanitize`, any out-of-bounds read fails the test.
"""

import asyncio
import random
from array import array
from collections import Counter
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, FetchedExact, FetchExact
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Fetched,
    GetDone,
    Merge,
    Mint,
    Minted,
    PutDone,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.messages.read_replies import encode_read_reply
from dynamo_ray.core.versions.version import EMPTY_CLOCK, State, clock_of, decode, is_canonical
from dynamo_ray.native import module, new_map
from dynamo_ray.storage.codec import Columns, encode_columns
from dynamo_ray.storage.frames import BATCH
from dynamo_ray.storage.frames import frame as frame_of_log
from dynamo_ray.wire.frames import HEADER_BYTES, pack
from tests.native.coordinator_paths import Clock, Cluster, clock  # noqa: F401
from tests.native.node_paths import NODES, NOW_MS, RING, WALL_MS, Served, frame_of, history
from tests.native.test_exact_fast_path import KEYS, Owner
from tests.native.test_exact_write_routing import cluster_of, random_writes
from tests.native.test_fast_merges import KEYS as MERGED_KEYS
from tests.native.test_fast_merges import PARTITIONS, random_state, random_ticket

pytestmark = [
    pytest.mark.skipif(module() is None, reason="the C library is not built"),
    # Each test runs one in `parts` of its rounds.
    pytest.mark.parametrize(
        "parts",
        [
            pytest.param(10, id="a tenth", marks=pytest.mark.extended),
            pytest.param(1, id="in full", marks=pytest.mark.slow),
        ],
    ),
]
EDGES = (0, 1, 0x7F, 0x80, 0x90, 0x9F, 0xC0, 0xC4, 0xC6, 0xCF, 0xDC, 0xDD, 0xFF)


def damaged(rng: random.Random, intact: bytes, most: int = 80) -> array[int]:
    """Return an exact-size copy that is truncated or corrupted in its first `most` bytes."""
    if rng.random() < 0.2:
        return array("B", intact[: rng.randrange(len(intact))])
    bad = array("B", intact)
    for _ in range(rng.choice((1, 1, 2, 8))):
        value = rng.choice(EDGES) if rng.random() < 0.5 else rng.randrange(256)
        bad[rng.randrange(min(len(bad), most))] = value
    return bad


def test_node_fast_path_survives_damaged_requests(parts: int) -> None:
    rng, taken = random.Random(1), 0
    frames = list(history(0, Served(NODES[1]), Served(), 400))
    payloads = [frame[HEADER_BYTES:] for frame in frames if len(frame) < 2000]
    for _ in range(1000 // parts):
        fast_path = Served(with_fast_path=True).fast_path
        fast_path.begin(RING, NOW_MS, WALL_MS)
        for one in rng.choices(payloads, k=1000):
            is_taken = fast_path.take(damaged(rng, one))
            taken += bool(is_taken)
            if is_taken is None:  # the batch has had its slice
                fast_path.end()
                fast_path.begin(RING, NOW_MS, WALL_MS)
        fast_path.end()
    assert 10_000 < taken * parts < 500_000


def test_node_survives_damaged_states_and_contexts(parts: int) -> None:
    """The damage is inside the states, which the rest of a request seldom gets as far as."""
    rng, node, taken = random.Random(4), Served(NODES[1], with_fast_path=True), Counter()
    states = [random_state(rng, State()) for _ in range(100)]
    states += [random_state(rng, decode(one)) for one in states]
    for number in range(200_000 // parts):
        held, other = (states[rng.choice((0, 100)) + number % 100] for _ in range(2))
        held = damaged(rng, held, 300).tobytes() if rng.random() < 0.2 else held
        node.maps[PARTITIONS[0]][MERGED_KEYS[0]] = held
        if number % 2:
            state = damaged(rng, other, 300).tobytes()
            message = Merge(MERGED_KEYS, PARTITIONS, [state], rng.choice((b"", NODES[0])))
        else:
            context = damaged(rng, clock_of(other), 300).tobytes()
            put_id = rng.randbytes(16) + rng.choice((b"", random_ticket(rng)))
            message = Mint(MERGED_KEYS, PARTITIONS, [b"v"], [context], [put_id], [0])
        node.fast_path.begin(RING, NOW_MS, WALL_MS)
        is_taken = node.fast_path.take(array("B", frame_of(1, message)[HEADER_BYTES:]))
        node.fast_path.end()
        taken[type(message)] += is_taken
        assert not is_taken or is_canonical(node.maps[PARTITIONS[0]][MERGED_KEYS[0]])
    assert all(5000 < count * parts < 95_000 for count in taken.values()), taken


def test_coordinator_survives_damaged_contexts_and_states(clock: Clock, parts: int) -> None:  # noqa: F811
    async def scenario() -> None:
        rng, taken, cluster = random.Random(5), Counter(), Cluster(clock, with_fast_path=True)
        fast_path, handle = cluster.server._fast_path, SimpleNamespace(deadline=1e9)
        fast_path.begin(clock.now, 50)
        compiled, states = fast_path._compiled, [random_state(rng, State()) for _ in range(100)]
        token = cluster.server.coordinator.routing.contexts.token(b"key", clock_of(states[0]))
        put = ClientPut([b"key"], [b"v"], [token], [bytes(16)], [5])
        requests = [
            pack((1, one.KIND, 1 << 40, *to_fields(one)))[HEADER_BYTES:]
            for one in (put, ClientGet([b"key"]))
        ]
        for _ in range(20_000 // parts):
            payload = damaged(rng, requests[0], 300)
            if compiled.submit_payload(lambda *_: handle, payload):
                taken["put"] += 1
                assert msgpack.unpackb(payload)[5] in ([token], [b""])
            assert compiled.submit_payload(lambda *_: handle, requests[1])
            compiled.end()
            cluster.gather_all()
            for node, _, call, _ in cluster.waiting:
                state = rng.choice(states)
                state = damaged(rng, state, 300).tobytes() if rng.random() < 0.4 else state
                reply = array("B", pack((call, Fetched.KIND, [state], True))[HEADER_BYTES:])
                taken["reply"] += compiled.take(fast_path._indexes[node], reply)
            compiled.fall_back()
            compiled.end()
            taken["delayed"] += len(compiled.stale_reads()[0])
            cluster.waiting.clear()
            cluster.said.clear()
        assert all(500 < count * parts < 59_000 for count in taken.values()), taken

    asyncio.run(scenario())


def test_coordinator_survives_damaged_clocks_and_overtaken_puts(clock: Clock, parts: int) -> None:  # noqa: F811
    async def scenario() -> None:
        rng, taken, cluster = random.Random(7), Counter(), Cluster(clock, with_fast_path=True)
        fast_path, handle = cluster.server._fast_path, SimpleNamespace(deadline=1e9)
        fast_path.begin(clock.now, 50)
        compiled, states = fast_path._compiled, [random_state(rng, State()) for _ in range(100)]
        put = ClientPut([b"key"], [b"v"], [b""], [bytes(32)], [0], RequestOptions(1, False))
        for request in (ClientClocks([b"key"]), put) * (10_000 // parts):
            payload = pack((1, request.KIND, 1 << 40, *to_fields(request)))[HEADER_BYTES:]
            assert compiled.submit_payload(lambda *_: handle, payload)
            compiled.end()
            cluster.gather_all()
            state = rng.choice(states)
            for node, _, call, _ in rng.sample(cluster.waiting, len(cluster.waiting)):
                state = rng.choice((state, state, rng.choice(states)))
                reply = Fetched([rng.choice((None, *[clock_of(state)] * 3))], True, bytes(16))
                reply = Minted([state], [EMPTY_CLOCK]) if request is put else reply
                payload = pack((call, reply.KIND, *to_fields(reply)))[HEADER_BYTES:]
                payload = damaged(rng, payload, 300) if rng.random() < 0.4 else array("B", payload)
                taken[reply.KIND] += compiled.take(fast_path._indexes[node], payload)
            compiled.fall_back()
            taken[request.KIND] += len(compiled.end()[0])
            cluster.gather_all()
            cluster.waiting.clear()
            cluster.said.clear()
        assert all(1000 < count * parts < 29_000 for count in taken.values()), taken

    asyncio.run(scenario())


def test_quorum_reads_survive_damaged_requests_and_replies(clock: Clock, parts: int) -> None:  # noqa: F811
    async def scenario() -> None:
        rng, owner, taken = random.Random(3), Owner(random.Random(3)), Counter()
        cluster = Cluster(clock, with_fast_path=True)
        cluster.server._fast_path.begin(clock.now, WALL_MS)
        compiled, partition = (
            cluster.server._fast_path._compiled,
            partition_of(KEYS[0], 16),
        )
        fetch = pack((1, FetchExact.KIND, 0, RING.epoch_of(partition), [KEYS[0]], [partition]))
        get = ClientExact([b"key"], [0], [None], [None], [0], [b""])
        request = pack((1, get.KIND, 1 << 40, *to_fields(get)))[HEADER_BYTES:]
        handle, reading = SimpleNamespace(deadline=1e9), encode_read_reply(b"stamp", b"v", 1, 900)
        for _ in range(20_000 // parts):
            owner.exact.on_synced(owner.exact.registers._position)
            owner.fast_path.begin(RING, NOW_MS, WALL_MS)
            taken["node"] += owner.fast_path.take(damaged(rng, fetch[HEADER_BYTES:]))
            owner.fast_path.end()
            payload = damaged(rng, request) if rng.random() < 0.5 else request
            taken["request"] += compiled.submit_payload(lambda *_: handle, payload)
            compiled.end()
            cluster.gather_all()
            for node, _, call, _ in cluster.waiting:
                reply = pack((call, FetchedExact.KIND, [reading], [5]))[HEADER_BYTES:]
                index = cluster.server._fast_path._indexes[node]
                taken["reply"] += compiled.take(index, damaged(rng, reply))
            compiled.fall_back()
            compiled.end()
            cluster.waiting.clear()
        assert all(10 < taken[one] * parts < 19_000 for one in ("node", "request", "reply")), taken

    asyncio.run(scenario())


def test_coordinator_survives_damaged_linearizable_writes_and_replies(
    clock: Clock,  # noqa: F811
    parts: int,
) -> None:
    async def scenario() -> None:
        rng, taken, cluster = random.Random(6), Counter(), cluster_of(clock)
        fast_path, handle = cluster.server._fast_path, SimpleNamespace(deadline=1e9)
        fast_path.begin(clock.now, WALL_MS)
        compiled, writes = fast_path._compiled, [random_writes(rng) for _ in range(100)]
        requests = [pack((1, one.KIND, 1 << 40, *to_fields(one)))[HEADER_BYTES:] for one in writes]
        for request in requests * (200 // parts):
            payload = damaged(rng, request, 1000)
            if not compiled.submit_payload(lambda *_: handle, payload):
                continue
            taken["request"] += 1
            _, kind, _, *fields = msgpack.unpackb(payload)
            from_fields(kind, fields)  # Python also finds it valid
            compiled.end()
            cluster.gather_all()
            for node, _, _, frame in cluster.waiting:
                reply = damaged(rng, cluster.nodes[node].ask(frame)[HEADER_BYTES:])
                taken["reply"] += compiled.take(fast_path._indexes[node], reply)
            compiled.fall_back()
            compiled.end()
            cluster.waiting.clear()
        assert all(500 < taken[one] * parts < 15_000 for one in ("request", "reply")), taken

    asyncio.run(scenario())


def test_client_fast_path_survives_damaged_answers(parts: int) -> None:
    class Connection:
        def open_now(self) -> tuple[int, int]:
            return 99, 1000

        def send_now(self, frames: bytes, last: int) -> None:
            pass

    class Future:
        result: Any = None

        def done(self) -> bool:
            return False

        def set_result(self, result: Any) -> None:
            self.result = result

    class Loop:
        def create_future(self) -> Future:
            return Future()

    rng, answered = random.Random(2), 0
    sender = module().Sender(Connection(), Loop(), lambda: 1.0, lambda: None, lambda: None)
    sender.is_open = True
    put = (b"key", b"value", b"", bytes(32), 0), PutDone([b"c" * 69])
    get = (b"key",), GetDone([b"s" * 120], [b"c" * 18], False)
    clocks = (b"key", None), GetDone([b"t" * 16], [b"c" * 69], False)
    exact = (b"key",), ExactDone([0], [7], [b"value"], [1500])
    write = (b"key", b"value", 1, None, 0, bytes(16), 0), exact[1]
    for row, reply in (put, get, clocks, exact, write) * (200 // parts):
        sender.detach()
        payload = pack((101, reply.KIND, *to_fields(reply)))[HEADER_BYTES:]
        for _ in range(1000):
            if not sender.waiting:
                assert sender.submit(row, BatchOptions(2.0), reply is exact[1]) is not None
            answered += sender.take(damaged(rng, payload, 30))
    assert 10_000 < answered * parts < 900_000


@pytest.mark.parametrize("most", [400, 2000])
def test_log_replay_survives_damaged_records_with_valid_checksums(most: int, parts: int) -> None:
    """Records are corrupted before they are checksummed, so the parser sees the damage."""
    rng, read = random.Random(3), 0
    for _ in range(100_000 // parts):
        rows = rng.choice((1, 1, 2, 9))
        keys = [rng.randbytes(rng.randint(0, 9)) for _ in range(rows)]
        states = [b"\x01" + rng.randbytes(rng.choice((0, 12, 110))) for _ in range(rows)]
        payload = encode_columns(Columns([0] * rows, keys, states, ()))
        corrupted = damaged(rng, payload, most).tobytes() if rng.random() < 0.9 else payload
        log = array("B", frame_of_log(7, 3, 0, 1, [0], corrupted, BATCH))
        maps, older = [new_map()], dict[bytes, Any]()
        replayed = module().replay(log, 0, 7, 3, 0, 0, 2**63, 10, maps, {}, older, None)
        read += replayed[0]
        assert len(maps[0].items() - {}.items()) == len(maps[0])
    assert 10_000 < read * parts < 90_000
