"""Tests that the C code reads clocks and orders puts by their tickets exactly as Python does."""

import asyncio
import random
from concurrent.futures import Future
from dataclasses import replace
from itertools import permutations
from types import SimpleNamespace

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientPut,
    Fetch,
    GetDone,
    Mint,
    PutDone,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.clock import clock as clock_with
from dynamo_ray.core.versions.mint import CONCURRENT, MAX_EXTRA_DOTS
from dynamo_ray.core.versions.version import EMPTY_CLOCK, State, clock_of, decode, encode_clock
from dynamo_ray.native import module
from dynamo_ray.server.coordinator.client_metrics import fast_path_keys
from dynamo_ray.wire.frames import pack
from tests.core.histories import dot, seen, shown, state, ticket, version
from tests.native.both_paths import (
    OWNERS,
    PARTITION,
    ask,
    deliver_to,
    on_both_paths,
    read,
    send,
)
from tests.native.coordinator_paths import RING, Cluster, compiled, messages_during_hang
from tests.native.coordinator_paths import clock as clock  # a fixture
from tests.native.node_paths import NOW_MS, SETTINGS, of_one_route
from tests.native.test_fast_merges import WRITERS, ask_both, both, random_state

pytestmark = [compiled, pytest.mark.extended]
KEYS, PARTITIONS = of_one_route(2)
B1, C1 = dot("b", 1), dot("c", 1)


# ---- at a node


def holding(held):
    nodes = both()
    for node in nodes:
        node.maps[PARTITIONS[0]][KEYS[0]] = held
    return nodes


def test_node_sends_the_same_clocks_and_tickets_on_both_paths():
    rng, nodes = random.Random(1), both()
    for _ in range(300):
        held, count = random_state(rng, State()), rng.choice((1, 2, 200))
        for node in nodes:
            node.maps[PARTITIONS[0]][KEYS[0]] = held
        fetch = Fetch((KEYS * 100)[:count], (PARTITIONS * 100)[:count], only_clocks=True)
        assert ask_both(nodes, fetch)[2][:2] == [clock_of(held), None][:count]
    assert nodes[1].taken == 300


def rival(at, number, issuer="a"):
    return version(at, b"%d" % number)._replace(put_id=ticket(number, issuer))


@pytest.mark.parametrize(
    "versions, context, left, is_in_c",
    [
        ([rival(B1, 9)], seen(B1), [b"new"], True),
        ([rival(B1, 9, "b")], CONCURRENT, [b"9", b"new"], True),
        ([rival(B1, 4)], CONCURRENT, [b"new"], True),
        ([rival(B1, 256)], CONCURRENT, [b"256"], True),
        ([rival(B1, 4)], seen(C1), [b"new"], False),
        ([rival(B1, 9)], seen(C1), [b"9", b"new"], False),
        ([rival(B1, 4), rival(C1, 9)], seen(B1, C1), [b"new"], True),
        ([rival(B1, 4), version(C1, b"other")], CONCURRENT, [b"new", b"other"], False),
        ([rival(B1, 9), version(C1, b"other")], CONCURRENT, [b"9", b"other"], False),
    ],
)
@pytest.mark.parametrize("digest_above", [0, 16_384])
def test_put_meets_its_rivals_alike_on_both_paths(versions, context, left, is_in_c, digest_above):
    nodes, ids = holding(state(*versions)), [bytes(16) + ticket(5), bytes(16) + ticket(6)]
    mint = Mint(KEYS, PARTITIONS, [b"new"] * 2, [context, CONCURRENT], ids, [0, 0])
    contexts = ask_both(nodes, replace(mint, digest_above=digest_above))[3]
    assert contexts == ([] if b"new" in left else [EMPTY_CLOCK, None])
    assert sorted(shown(nodes[1].maps[PARTITIONS[0]][KEYS[0]]).values()) == left
    assert nodes[1].taken == is_in_c


@pytest.mark.parametrize("rows, digest_above", [(1, 0), (2, 1)])
def test_overtaken_put_is_left_to_python_if_it_is_alone_or_needs_a_digest(rows, digest_above):
    nodes, ids = holding(state(rival(B1, 9))), [bytes(16) + ticket(5), bytes(16) + ticket(6)]
    columns = KEYS, PARTITIONS, [b"9"] * 2, [CONCURRENT] * 2, ids, [0, 0]
    mint = Mint(*(column[:rows] for column in columns), digest_above=digest_above)
    assert ask_both(nodes, mint)[3][0] == EMPTY_CLOCK and not nodes[1].taken


@pytest.mark.parametrize("count", [MAX_EXTRA_DOTS, MAX_EXTRA_DOTS + 1])
def test_long_context_is_shortened_on_both_paths(count):
    nodes = both()
    context = encode_clock(clock_with({}, [Dot(WRITERS[0], 2 + n) for n in range(count)]))
    reply = ask_both(nodes, Mint(KEYS[:1], PARTITIONS[:1], [b"v"], [context], [bytes(16)], [0]))
    assert nodes[1].taken == (reply[3] == []) == (count == MAX_EXTRA_DOTS)


# ---- at a coordinator

CLOCKS = ClientClocks([b"key"])


def plain(cluster, value, keys=(b"key",)):
    """Read the clocks of `keys`, and return the put that follows."""
    done, count = ask(cluster, ClientClocks(keys)), len(keys)
    ids = [value.ljust(16) + one for one in done.states]
    return ClientPut(keys, [value] * count, done.macs, ids, [0] * count)


@pytest.mark.parametrize("order", [*permutations(range(3))])
@pytest.mark.parametrize("is_framed", [True, False])
def test_racing_puts_stay_on_the_fast_path_and_leave_one_value(clock, order, is_framed):
    def scenario(cluster):
        ask(cluster, plain(cluster, b"old"))
        others = [[b"other %d" % (10 * n + i) for i in range(n)] for n in range(3)]
        puts = [plain(cluster, b"%d" % n, [*others[n], b"key"]) for n in range(3)]
        for number, at in enumerate(order):
            if is_framed:
                send(cluster, puts[at])
            else:
                cluster.ask(cluster.server.requests, puts[at])
            cluster.drain(together=False)
            *contexts, last = (one[18:] for one in cluster.answers[-1][1].contexts)
            assert (last == EMPTY_CLOCK) == (at < max(order[: number + 1]))
            assert EMPTY_CLOCK not in contexts
        assert read(cluster)[0] == {b"2"}

    cluster = on_both_paths(clock, scenario)
    assert (cluster.begun, cluster.left) == (9, 0)
    assert fast_path_keys(cluster.server._fast_path)["get"] == 1, "clocks count as no gets"


@pytest.mark.parametrize("quorum", [1, 2, 3])
@pytest.mark.parametrize("order", [*permutations(range(3))])
@pytest.mark.parametrize("newer", [None, "own", "other"])
def test_minter_that_lacks_a_write_is_left_to_python(clock, quorum, order, newer):
    writer = OWNERS[0] + bytes(22) if newer == "own" else C1.writer
    old = state(version(B1, b"old"))
    new = state(version(Dot(writer, 1), b"new"), also_seen=[B1]) if newer else old
    heard = order[: max(quorum, order.index(0) + 1)]
    is_behind = newer is not None and 1 in heard

    def scenario(cluster):
        for owner, held in zip(OWNERS, (old, new, None), strict=True):
            cluster.nodes[owner].maps[PARTITION].update({b"key": held} if held else {})
        send(cluster, replace(CLOCKS, options=RequestOptions(quorum, False)))
        for count, at in enumerate(order, 1):
            deliver_to(cluster, OWNERS[at])
            if is_behind and count == len(heard):
                assert not cluster.answers
                deliver_to(cluster, OWNERS[0])
            assert len(cluster.answers) == (count >= len(heard))
        assert cluster.answers[0][1].macs[0][18:] == clock_of(new if is_behind else old)
        assert not cluster.waiting and not cluster.server.in_flight

    assert on_both_paths(clock, scenario).left == is_behind


def test_reads_of_any_clocks_with_faults_end_alike_on_both_paths(clock):
    keys = [b"key %d" % number for number in range(6)]

    def scenario(cluster):
        rng = random.Random(2)
        for _ in range(300):
            some = rng.choices(keys, k=rng.choice((1, 1, 4)))
            for key in some:
                held, partition = random_state(rng, State()), partition_of(key, SETTINGS.partitions)
                for owner in RING.owners(partition):
                    held = rng.choice((held, held, held, random_state(rng, decode(held))))
                    cluster.nodes[owner].maps[partition][key] = held
            message = ClientClocks(some, RequestOptions(rng.randrange(4), rng.random() < 0.3))
            if rng.random() < 0.3:
                cluster.ask(cluster.server.requests, message)
            else:
                send(cluster, message)
            while cluster.waiting:
                how = rng.choice(("refused", "nonsense")) if rng.random() < 0.03 else ""
                cluster.pass_on([rng.randrange(len(cluster.waiting))], how)
        assert len(cluster.answers) == 300

    cluster = on_both_paths(clock, scenario)
    assert 50 < cluster.left < cluster.begun - 50


@pytest.mark.parametrize("down", range(3))
def test_read_of_clocks_stays_on_the_fast_path_while_an_owner_is_suspected(clock, down):
    def scenario(cluster):
        cluster.suspect(frozenset({OWNERS[down]}))
        for value in b"old", b"new":
            ask(cluster, plain(cluster, value))
        assert read(cluster)[0] == {b"new"}

    cluster = on_both_paths(clock, scenario)
    assert (cluster.begun, cluster.left) == (5, 0)


@pytest.mark.parametrize("hung", range(3))
def test_both_paths_stop_waiting_for_a_hung_minter_at_the_same_moment(clock, hung):
    waits_ms = []

    def scenario(cluster):
        send(cluster, CLOCKS)
        deliver_to(cluster, *(owner for owner in OWNERS if owner != OWNERS[hung]))
        while not cluster.answers:
            cluster.pass_a_millisecond()
        waits_ms.append(round(1000 * clock.now - NOW_MS))
        assert cluster.answers[0][1].states[0] and not cluster.answers[0][1].degraded

    assert on_both_paths(clock, scenario).left == (hung == 0)
    assert waits_ms[0] == waits_ms[1] < 150 and bool(waits_ms[0]) == (hung == 0)


@pytest.mark.parametrize("seed", [0, 2, 3, 4, 5])
def test_both_paths_answer_reads_of_any_size_at_the_same_moments_while_a_node_hangs(clock, seed):
    async def moments(with_fast_path):
        clock.now = NOW_MS / 1000
        cluster, sizes, answers = Cluster(clock, with_fast_path), [], {}
        cluster._answered = lambda number, done: answers.update({number: (clock.now, done)})
        for node in cluster.nodes.values():
            node.replica.doubted = frozenset()

        def draw(rng):
            sizes.append(rng.choice((1, 1, 12, 65)))
            return ClientClocks([rng.randbytes(8) for _ in range(sizes[-1])])

        messages_during_hang(cluster, seed, draw)
        assert len(answers) == len(sizes) and not any(one.failures for _, one in answers.values())
        return {number: (at, [*one.flags]) for number, (at, one) in answers.items()}

    assert asyncio.run(moments(True)) == asyncio.run(moments(False))


# ---- at a client

CALL = 101


def submit(row, timeout_s=2.0, life_s=30.0):
    """Offer a row to a new sender. Return the sender, the row's future, and the frames sent."""
    frames = []
    connection = SimpleNamespace(
        open_now=lambda: (CALL - 2, NOW_MS), send_now=lambda frame, _: frames.append(frame)
    )
    loop = SimpleNamespace(create_future=Future)
    sender = module().Sender(connection, loop, lambda: 1.0, lambda: None, lambda: None)
    sender.is_open, sender.life_s = True, life_s
    return sender, sender.submit(row, (timeout_s, RequestOptions(3, True), False)), frames


PUT_ROW = b"key", b"value", b"context", bytes(16) + ticket(1), 0
PUT = ClientPut(*([one] for one in PUT_ROW))


@pytest.mark.parametrize("timeout_s, life_ms", [(2.0, 2000), (600.0, 30_000)])
@pytest.mark.parametrize(
    "row, message, reply, result",
    [
        ((b"key", None), CLOCKS, GetDone([ticket(1)], [b"c"]), (ticket(1), b"c", False)),
        ((b"key", None), CLOCKS, GetDone([None], [b"c"]), (None, b"c", False)),
        (PUT_ROW, PUT, PutDone([b"c"]), b"c"),
    ],
)
def test_sender_encodes_both_steps_like_python_and_caps_their_expiry(
    row, message, reply, result, timeout_s, life_ms
):
    sender, future, frames = submit(row, timeout_s)
    fields = to_fields(replace(message, options=RequestOptions(3, True)))
    assert frames == [pack((CALL, message.KIND, NOW_MS + life_ms, *fields))]
    assert sender.take_frames(pack((CALL, reply.KIND, *to_fields(reply))))
    assert future.result(0) == result


@pytest.mark.parametrize(
    "row", [(b"key", b"value", None, bytes(16), 0), (b"key", b"value"), ("key", None), (None, None)]
)
def test_sender_takes_no_put_without_a_context_and_no_malformed_read(row):
    assert submit(row)[1:] == (None, [])


def test_sender_hands_a_read_of_clocks_to_python_as_such():
    sender, _, _ = submit((b"key", None))
    assert sender.detach()[:2] == (ClientClocks.KIND, (b"key", None))
