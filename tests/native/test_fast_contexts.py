"""Tests of a coordinator's fast path for contexts, stand-ins and copies that differ."""

import random
from dataclasses import replace

import pytest

from dynamo_ray.core.coordination.delayed_repair import RECENT_MS
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.messages import ClientGet, ClientPut, Code, Merge
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.versions.context import ContextKeys
from dynamo_ray.core.versions.expiry import absolute_ttl
from dynamo_ray.core.versions.version import State, decode
from dynamo_ray.server.coordinator.client_metrics import fast_path_keys
from dynamo_ray.wire.frames import HEADER_BYTES
from tests.native.both_paths import OWNERS, PARTITION, ask, deliver_to, on_both_paths, read, send
from tests.native.coordinator_paths import (
    CONFIG,
    NODES,
    RING,
    Clock,
    Cluster,
    clock,
    compiled,
)
from tests.native.node_paths import SETTINGS, WALL_MS
from tests.native.test_fast_merges import random_state

__all__ = ["clock"]
pytestmark = [pytest.mark.extended, compiled]

(SPARE,) = set(NODES) - set(OWNERS)


def put(
    value: bytes | None,
    context: bytes = b"",
    ttl_ms: int = 0,
    quorum: int = 0,
    strict: bool = False,
) -> ClientPut:
    put_id, options = random.Random(repr((value, context))).randbytes(16), (quorum, strict)
    return ClientPut([b"key"], [value], [context], [put_id], [ttl_ms], RequestOptions(*options))


def tick(cluster: Cluster) -> None:
    cluster.clock.now += 0.125
    cluster.tick()


def test_requests_with_contexts_stay_on_the_fast_path(clock: Clock) -> None:
    def scenario(cluster: Cluster) -> None:
        ask(cluster, put(b"empty", read(cluster)[1]))
        _, context = read(cluster)
        for value in (b"milk", b"eggs"):
            ask(cluster, put(value, context))
        found, context = read(cluster)
        assert found == {b"milk", b"eggs"}
        ask(cluster, put(b"both", context, ttl_ms=1000))
        ask(cluster, put(b"later", b"", ttl_ms=absolute_ttl(WALL_MS + 2000)))
        for left in ({b"both", b"later"}, {b"later"}, set()):
            assert read(cluster)[0] == left
            clock.wall_ms += 1000
        ask(cluster, put(None, read(cluster)[1]))

    cluster = on_both_paths(clock, scenario)
    counted = fast_path_keys(cluster.server._fast_path)
    assert counted == {"get": 7, "put": 5, "delete": 1, "exact_get": 0, "exact_put": 0}
    assert not cluster.left


def forgeries(token: bytes) -> list[bytes]:
    clock = token[18:]
    flipped = [token[:i] + bytes([token[i] ^ 1]) + token[i + 1 :] for i in range(len(token))]
    return [
        *flipped,
        *(token[:size] for size in range(1, len(token))),
        token + b"\0",
        ContextKeys(CONFIG.cluster_id, [b"s" * 32]).token(b"other key", clock),
        token[:2] + ContextKeys(b"x" * 16, [b"s" * 32]).token(b"key", clock)[2:],
        token[:2] + ContextKeys(CONFIG.cluster_id, [b"t" * 32]).token(b"key", clock)[2:],
    ]


@pytest.mark.parametrize("count", [1, 4, 6])
def test_forged_context_token_is_refused_at_any_position_in_a_batch_put(
    clock: Clock, count: int
) -> None:
    """The C code verifies four contexts at a time."""

    def scenario(cluster: Cluster) -> None:
        (token,) = ask(cluster, put(b"first")).contexts
        for number, forged in enumerate(forgeries(token)):
            contexts = [forged if row == number % count else token for row in range(count)]
            ids = [bytes([row]) * 16 for row in range(count)]
            batch = ClientPut([b"key"] * count, [b"v"] * count, contexts, ids, [0] * count)
            (failure,) = ask(cluster, batch).failures
            assert failure[:2] == (number % count, Code.INVALID_CONTEXT)
        ask(cluster, replace(batch, contexts=[token] * count, values=[b"valid"] * count))

    assert on_both_paths(clock, scenario).begun == 2


def test_put_with_an_absolute_expiry_is_served_alike_on_both_paths(clock: Clock) -> None:
    def scenario(cluster: Cluster) -> None:
        assert not ask(cluster, put(b"key", b"", absolute_ttl(WALL_MS))).failures

    assert on_both_paths(clock, scenario).begun == 1


@pytest.mark.parametrize("strict", [False, True], ids=["sloppy", "strict"])
@pytest.mark.parametrize("down", OWNERS, ids=["first", "second", "third"])
def test_fast_path_writes_to_a_fallback_replica_if_an_owner_is_down(
    clock: Clock, down: bytes, strict: bool
) -> None:
    minter, other = (owner for owner in OWNERS if owner != down)

    def scenario(cluster: Cluster) -> None:
        cluster.suspect(frozenset({down}))
        send(cluster, put(b"milk", strict=strict))
        deliver_to(cluster, minter, SPARE)
        assert not cluster.answers, "a stand-in does not count while a second owner can answer"
        deliver_to(cluster, other)
        assert not cluster.answers[0][1].failures and not cluster.waiting
        assert not cluster.answers[0][1].degraded
        assert cluster.nodes[SPARE].replica.hints.of_key == {b"key": down}
        assert not cluster.nodes[other].replica.hints.of_key

    cluster = on_both_paths(clock, scenario)
    assert (cluster.begun, cluster.left, cluster.server.in_flight) == (1, 0, 0)


@pytest.mark.parametrize("strict", [False, True], ids=["sloppy", "strict"])
def test_put_with_only_one_reachable_owner_succeeds_only_with_a_sloppy_quorum(
    clock: Clock, strict: bool
) -> None:
    def scenario(cluster: Cluster) -> None:
        cluster.suspect(frozenset(OWNERS[:2]))
        done = ask(cluster, put(b"milk", strict=strict))
        assert bool(done.failures) == strict and list(done.degraded) == ([] if strict else [0])
        assert ask(cluster, put(b"eggs", quorum=3, strict=strict)).failures

    assert on_both_paths(clock, scenario).begun == (not strict)


def overtake(cluster: Cluster) -> None:
    """Deliver a put to two owners, and drop its copy for the third."""
    send(cluster, put(b"milk"))
    deliver_to(cluster, *OWNERS[:2])
    cluster.waiting.clear()


def merges_sent(cluster: Cluster) -> int:
    return sum(frame[HEADER_BYTES + 1] == Merge.KIND for _, frame in cluster.said)


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 0, 1), (0, 2, 1)])
@pytest.mark.parametrize("quorum", [1, 2, 3])
def test_get_stays_on_the_fast_path_if_a_recent_put_has_not_reached_every_replica(
    clock: Clock, order: tuple[int, ...], quorum: int
) -> None:
    def scenario(cluster: Cluster) -> None:
        overtake(cluster)
        clock.wall_ms += RECENT_MS - 1
        send(cluster, ClientGet((b"key",), RequestOptions(quorum, False)))
        deliver_to(cluster, *(OWNERS[one] for one in order))
        assert (cluster.answers[-1][1].states[0] is None) == (order[:quorum] == (2,))
        assert not cluster.waiting and not cluster.left
        for _ in range(2):
            tick(cluster)
        cluster.drain(together=False)
        assert merges_sent(cluster) == 3 and b"key" in cluster.nodes[OWNERS[2]].maps[PARTITION]

    assert on_both_paths(clock, scenario).begun == 2


def test_read_repair_is_immediate_if_the_missing_write_is_too_old_to_be_in_flight(
    clock: Clock,
) -> None:
    def scenario(cluster: Cluster) -> None:
        overtake(cluster)
        clock.wall_ms += RECENT_MS
        assert read(cluster)[0] == {b"milk"}
        assert b"key" in cluster.nodes[OWNERS[2]].maps[PARTITION]

    on_both_paths(clock, scenario)


@pytest.mark.parametrize("place", [0, 1])
def test_owner_with_incomplete_data_does_not_count_towards_the_read_quorum(
    clock: Clock, place: int
) -> None:
    def scenario(cluster: Cluster) -> None:
        overtake(cluster)
        cluster.nodes[OWNERS[2]].replica.doubted |= {PARTITION}
        send(cluster, ClientGet((b"key",), RequestOptions(2, True)))
        answered, first_two = len(cluster.answers), [OWNERS[0], OWNERS[2]]
        deliver_to(cluster, first_two[place], first_two[1 - place])
        assert len(cluster.answers) == answered
        deliver_to(cluster, OWNERS[1])
        assert cluster.answers[-1][1].states[0] is not None

    on_both_paths(clock, scenario)


def test_diverged_replicas_are_merged_and_repaired_alike_in_c_and_python(clock: Clock) -> None:
    keys = [b"key %d" % number for number in range(3)]

    def scenario(cluster: Cluster) -> None:
        rng = random.Random(4)
        for _ in range(500):
            clock.wall_ms = rng.choice((7, 50, 50, WALL_MS))  # the versions were minted at 7
            some = rng.sample(keys, rng.choice((1, 1, 3)))
            for key in some:
                state = random_state(rng, State())
                partition = partition_of(key, SETTINGS.partitions)
                for owner in RING.owners(partition):
                    state = rng.choice((state, random_state(rng, decode(state))))
                    cluster.nodes[owner].maps[partition][key] = state
                    if rng.random() < 0.1:
                        del cluster.nodes[owner].maps[partition][key]
            send(cluster, ClientGet(some, RequestOptions(rng.randint(1, 3), False)))
            while cluster.waiting:
                cluster.pass_on([rng.randrange(len(cluster.waiting))], "")
                if rng.random() < 0.05:
                    tick(cluster)

    cluster = on_both_paths(clock, scenario)
    assert 100 < cluster.left < cluster.begun - 100
