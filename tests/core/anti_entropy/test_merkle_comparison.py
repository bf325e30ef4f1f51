"""Tests of the Merkle comparison, which full nodes use: its messages, limits and failures."""

from collections import deque
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.anti_entropy import initiator, merkle_comparison
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.messages.effects import Persist, Renew, SendReply, SendToPeer
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Merge, Merged, Refused
from dynamo_ray.core.messages.repair import (
    Compare,
    Compared,
    CompareSubtrees,
    Enumerate,
    Enumerated,
    Reap,
    SubtreeDigests,
)
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.node.status import repair_status
from dynamo_ray.core.replica.blocks import BLOCK_BYTES
from dynamo_ray.core.replica.merkle import BRANCHES, WIDTH, bucket_of
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Limits, Settings, Times
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.version import VERSION, WRITER, digest
from tests.core.histories import dot, incarnation, node_id, placement, state, version

A, B, C = map(node_id, "abc")
RING = Ring(1, 3, tuple(Member(n, n.decode()[:1]) for n in (A, B, C)), (A, B, C))
TWO = Ring(1, 2, tuple(Member(n, n.decode()[:1]) for n in (A, B)), (A, B))
SETTINGS = Settings(n=2, r=1, w=1, partitions=1, times=Times(repair_s=10.0))
NOBODY: frozenset[bytes] = frozenset()
OLD = state(version(dot("a", 1), b"old"))
NEW = state(version(dot("a", 2), b"new"), also_seen=[dot("a", 1)])
OTHER = state(version(dot("b", 1), b"other"))
Held = dict[bytes, bytes]


@pytest.fixture(autouse=True)
def without_fingerprints(monkeypatch):
    """Skip the comparison by fingerprints, which would leave this one only a full node's keys."""
    monkeypatch.setattr(initiator, "BlockComparison", merkle_comparison.MerkleComparison)


def logged(node: Node, record: Persist) -> list[Any]:
    return [*node.on_appended(record.position), *node.on_synced(record.position)]


class World:
    """A few complete nodes whose messages arrive and whose records are logged immediately."""

    def __init__(self, ring: Ring, held: dict[bytes, Held], settings: Settings = SETTINGS) -> None:
        self.nodes: dict[bytes, Node] = {}
        self.sent: list[tuple[bytes, Any]] = []
        self.lost: type[Any] | None = None
        self.now_ms = self.failing_appends = 0
        for node, of in held.items():
            replica = Replica(node, settings, [of], frozenset({0}))
            self.nodes[node] = Node(replica, settings, placement(ring, settings))
            self.nodes[node].on_incarnation(incarnation(1))

    def tick(self, node: bytes, passed_ms: int = 1100) -> None:
        self.now_ms += passed_ms
        self.perform(node, self.nodes[node].on_tick(self.now_ms, 0, NOBODY))

    def perform(self, node: bytes, out: list[Any]) -> None:
        todo = deque((node, effect) for effect in out)
        while todo:
            at, effect = todo.popleft()
            if isinstance(effect, Persist) and self.failing_appends:
                self.failing_appends -= 1
                out = self.nodes[at].on_append_failed()
                todo += [(at, one) for one in out if not isinstance(one, Renew)]
                self.nodes[at].on_incarnation(incarnation(2))
            elif isinstance(effect, Persist):
                todo += [(at, one) for one in logged(self.nodes[at], effect)]
            elif isinstance(effect, SendToPeer):
                todo += [(at, one) for one in self._send(at, effect)]
            else:
                assert not isinstance(effect, SendReply | Renew)

    def _send(self, at: bytes, effect: SendToPeer) -> list[Any]:
        self.sent.append((effect.node, effect.message))
        reply = None
        if self.lost is None or not isinstance(effect.message, self.lost):
            other = self.nodes[effect.node]
            out = other.on_request("call", effect.message, 0, self.now_ms, 0)
            for one in list(out):
                if isinstance(one, Persist):
                    out += logged(other, one)
            [reply] = [one.message for one in out if isinstance(one, SendReply)]
        return self.nodes[at].on_peer(effect.node, effect.message, reply)

    def held(self, node: bytes) -> Held:
        return self.nodes[node].replica.maps[0]

    @property
    def kinds(self) -> list[str]:
        return [type(message).__name__ for _, message in self.sent]


def pair(a: Held, b: Held, settings: Settings = SETTINGS) -> World:
    """Return two owners A and B with the given data, after a first tick that sets A's time."""
    world = World(TWO, {A: a, B: b}, settings)
    world.tick(A)
    assert world.sent == []
    return world


def test_merkle_comparison_of_equal_replicas_takes_one_round_trip() -> None:
    world = pair({b"k": OLD}, {b"k": OLD})
    world.tick(A)
    assert world.kinds == ["Compare"]
    assert world.nodes[A].background.sync.status()["comparisons"] == 1


def test_merkle_comparison_transfers_only_the_key_that_differs() -> None:
    same = {b"%d" % i: OLD for i in range(100)}
    world = pair({**same, b"k": NEW}, {**same, b"k": OLD})
    world.tick(A)
    assert world.kinds == ["Compare", "CompareSubtrees", "Enumerate", "Fetch", "Merge"]
    assert world.sent[-1] == (B, Merge([b"k"], [0], [NEW]))
    assert world.held(A) == world.held(B) == {**same, b"k": NEW}


@pytest.mark.parametrize(
    ("a", "b", "kinds"),
    [
        ({}, {b"k": OLD}, ["Compare", "CompareSubtrees", "Enumerate", "Fetch"]),
        ({b"k": OLD}, {}, ["Compare", "Merge"]),
        ({b"k": OLD}, {b"l": OLD}, ["Compare", "CompareSubtrees", "Enumerate", "Fetch", "Merge"]),
        ({b"k": OLD}, {b"k": NEW}, ["Compare", "CompareSubtrees", "Enumerate", "Fetch"]),
        ({b"k": OLD}, {b"k": OTHER}, ["Compare", "CompareSubtrees", "Enumerate", "Fetch", "Merge"]),
    ],
    ids=["pulled", "all pushed", "both", "newer there", "siblings"],
)
def test_both_owners_hold_the_merged_state_after_a_merkle_comparison(
    a: Held, b: Held, kinds: list[str]
) -> None:
    wanted = dict(a)
    for key, held in b.items():
        wanted[key] = merge(wanted[key], held) if key in wanted else held
    world = pair(a, b)
    world.tick(A)
    assert world.kinds == kinds
    assert world.held(A) == world.held(B) == wanted


def test_merkle_comparison_detects_different_values_with_equal_clocks() -> None:
    one = {b"k": state(version(dot("a", 1), b"one"))}
    other = {b"k": state(version(dot("a", 1), b"two"))}
    world = pair(one, other)
    world.tick(A)
    assert "Enumerate" in world.kinds


_keys = st.sampled_from([b"k%d" % i for i in range(12)])
_states = st.sampled_from([OLD, NEW, OTHER, merge(OLD, OTHER), state(version(dot("a", 3), None))])
_contents = st.dictionaries(_keys, _states)


@pytest.mark.extended
@given(_contents, _contents, _contents)
def test_all_owners_hold_the_merged_state_after_their_merkle_comparisons(
    a: Held, b: Held, c: Held
) -> None:
    wanted: Held = {}
    for of in (a, b, c):
        for key, held in of.items():
            wanted[key] = merge(wanted[key], held) if key in wanted else held
    settings = Settings(partitions=1, times=Times(repair_s=10.0))
    world = World(RING, {A: dict(a), B: dict(b), C: dict(c)}, settings)
    for node in (B, A, C) * 2:  # an arbitrary order
        world.tick(node)
    assert world.held(A) == world.held(B) == world.held(C) == wanted


def test_anti_entropy_messages_are_bounded_in_keys_and_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(merkle_comparison, "PAGE_KEYS", 3)
    monkeypatch.setattr("dynamo_ray.core.anti_entropy.responder.PAGE_KEYS", 5)
    large = state(version(dot("a", 1), bytes(BLOCK_BYTES // 2)))
    a = {b"a%02d" % i: OLD for i in range(8)} | {b"big%d" % i: large for i in range(3)}
    b = {b"b%02d" % i: OLD for i in range(8)} | {b"huge%d" % i: large for i in range(3)}
    world = pair(dict(a), dict(b))
    while world.held(A) != world.held(B):
        world.tick(A)
    assert world.held(A) == world.held(B) == {**a, **b}
    assert world.kinds.count("Compare") == 1
    assert world.kinds.count("Enumerate") == 3
    pushed: list[bytes] = []
    for _, message in world.sent:
        if isinstance(message, Fetch | Merge):
            size = sum(len(world.held(A)[key]) for key in message.keys)
            assert len(message.keys) <= 3
            assert len(message.keys) == 1 or size <= BLOCK_BYTES
        if isinstance(message, Merge):
            pushed += message.keys
    assert sorted(pushed) == sorted(a)  # each key is pushed once, despite the paging


def test_node_hashes_a_bounded_number_of_bytes_per_request_for_key_digests() -> None:
    held = {b"%d" % i: state(version(dot("a", 1), bytes(500_000))) for i in range(3)}
    page = asked(pair({}, held), Enumerate(0, list(range(1024)), b""))
    assert (page.keys, page.last) == ([b"0", b"1"], False)
    page = asked(pair({}, held), Enumerate(0, list(range(1024)), b"1"))
    assert (page.keys, page.last) == ([b"2"], True)


def test_failed_merkle_comparison_is_not_followed_by_another_until_the_next_tick() -> None:
    ring = Ring(3, 2, tuple(Member(n, n.decode()[:1]) for n in (A, B)), (A, B) * 3)
    settings = Settings(n=2, r=1, w=1, partitions=3, times=Times(repair_s=10.0))
    replica = Replica(A, settings, [{b"k": OLD} for _ in range(3)], frozenset(range(3)))
    node = Node(replica, settings, placement(ring, settings))
    node.on_incarnation(incarnation(1))
    node.on_tick(0, 0, NOBODY)
    for tick in range(1, 4):
        [ask] = node.on_tick(1_100 * tick, 0, NOBODY)
        assert isinstance(ask, SendToPeer)
        assert node.on_peer(B, ask.message, None) == []


def test_repair_stays_within_its_budget_of_bytes_per_second() -> None:
    large = state(version(dot("a", 1), bytes(100_000)))
    limits = Limits(repair_bytes=200_000)
    settings = Settings(n=2, r=1, w=1, partitions=1, limits=limits, times=Times(repair_s=10.0))
    world = pair({b"%d" % i: large for i in range(20)}, {}, settings)
    moved = 0
    while len(world.held(B)) < 20:
        world.tick(A)
        status = world.nodes[A].background.sync.status()
        assert status["bytes"] - moved < 200_000 + 2 * 256 * 1024
        moved = status["bytes"]
    assert world.now_ms > 8_000


@pytest.mark.parametrize("lost", [Compare, CompareSubtrees, Enumerate, Fetch, Merge])
def test_merkle_comparison_with_a_lost_message_is_retried_after_a_pause(lost: type[Any]) -> None:
    world = pair({b"k": OLD}, {b"k": OTHER})
    world.lost = lost
    world.tick(A)
    assert world.kinds.count(lost.__name__) == 1
    world.tick(A, 1)
    assert world.kinds.count(lost.__name__) == 1
    world.lost = None
    world.tick(A)
    assert world.held(A) == world.held(B) == {b"k": merge(OLD, OTHER)}


@pytest.mark.parametrize(
    "reply",
    [
        Compared(b"short", True),
        SubtreeDigests(bytes(WIDTH)),
        Refused(Code.BAD_REQUEST),
        Merged(),
        Fetched([None]),
        None,
    ],
)
def test_invalid_answer_ends_the_merkle_comparison(reply: Any) -> None:
    world = pair({b"k": OLD}, {})
    node = world.nodes[A]
    world.now_ms += 1100
    [asked] = node.on_tick(world.now_ms, 0, NOBODY)
    assert isinstance(asked, SendToPeer)
    assert node.on_peer(B, asked.message, reply) == []
    assert node.background.rounds.oldest_ms < 0
    assert node.background.sync.status()["running"] is None


@pytest.mark.parametrize(
    "page",
    [
        Enumerated([], [], [], False),
        Enumerated([b"b", b"a"], [bytes(16)] * 2, [1, 1], True),
        Enumerated([b"a"], [], [1], True),
        Enumerated([b""], [bytes(16)], [1], True),
    ],
)
def test_malformed_key_listing_from_the_peer_ends_the_merkle_comparison(page: Enumerated) -> None:
    world = pair({b"k": OLD}, {})
    node = world.nodes[A]
    world.now_ms += 1100
    [compare] = node.on_tick(world.now_ms, 0, NOBODY)
    assert isinstance(compare, SendToPeer)
    [descend] = node.on_peer(B, compare.message, Compared(b"\1" * WIDTH, True))
    assert isinstance(descend, SendToPeer)
    buckets = bytes(WIDTH * BRANCHES)
    [enumerate_] = node.on_peer(B, descend.message, SubtreeDigests(buckets))
    assert isinstance(enumerate_, SendToPeer)
    assert node.on_peer(B, enumerate_.message, page) == []
    assert node.background.sync.status()["running"] is None


def test_merkle_comparison_is_retried_at_the_next_tick_if_the_peers_tree_is_not_ready() -> None:
    world = pair({}, {b"k": OLD})
    world.nodes[B].replica.forest._effort = 0  # this tick's hashing budget is used up
    world.tick(A)
    assert world.kinds == ["Compare"]
    world.nodes[B].replica.forest.on_tick()
    world.tick(A, 1)
    assert world.held(A) == {b"k": OLD}


def test_node_whose_log_has_failed_still_answers_merkle_comparisons() -> None:
    world = pair({}, {b"k": OLD})
    world.nodes[B].on_append_failed()
    world.nodes[B].replica.forest._effort = 0
    world.tick(B)
    world.tick(A)
    assert world.held(A) == {b"k": OLD}


@pytest.mark.parametrize("full", [A, B], ids=["the initiator", "its peer"])
def test_node_at_its_hard_limit_still_takes_tombstones(full: bytes) -> None:
    deleted = state(version(dot("a", 2), None), also_seen=[dot("a", 1)])
    held = {b"k": OLD}, {b"k": deleted, b"new": OTHER}
    world = pair(*(held if full == A else held[::-1]))
    world.nodes[full].admission.memory.on_sample(2_000_000, 0, 1_000_000)
    world.tick(A)
    assert world.held(full) == {b"k": deleted}


@pytest.mark.parametrize("full", [A, B], ids=["the initiator", "its peer"])
def test_node_at_its_hard_limit_is_offered_only_one_page_of_new_keys(full: bytes) -> None:
    held = {b"k": OLD}, {b"%d" % number: OTHER for number in range(3 * merkle_comparison.PAGE_KEYS)}
    world = pair(*(held if full == A else held[::-1]))
    world.nodes[full].admission.memory.on_sample(2_000_000, 0, 1_000_000)
    for _ in range(50):
        world.nodes[B].replica.forest.on_tick()
        world.tick(A, 100)
    offered = [one.keys for _, one in world.sent if isinstance(one, Fetch if full == A else Merge)]
    assert len({key for keys in offered for key in keys}) == merkle_comparison.PAGE_KEYS


@pytest.mark.parametrize("full", [A, B], ids=["the initiator", "its peer"])
@pytest.mark.parametrize(
    "deleted",
    [
        state(version(dot("a", 1), None)),
        state(version(dot("a", 1), None), also_seen=[dot("b", 1)]),
        state(version(dot("a", 1), None), version(dot("a", 2), None)),
        state(*(version(dot(writer, 1), None) for writer in "abc")),
    ],
    ids=["one writer", "two writers", "concurrent at one node", "concurrent at three nodes"],
)
def test_full_node_gets_the_tombstones_of_keys_that_it_lacks(full: bytes, deleted: bytes) -> None:
    held = {b"%d" % number: OTHER for number in range(merkle_comparison.PAGE_KEYS)} | {
        b"last": deleted
    }
    world = pair({}, held) if full == A else pair(held, {})
    world.nodes[full].admission.memory.on_sample(2_000_000, 0, 1_000_000)
    for _ in range(20):
        world.nodes[B].replica.forest.on_tick()
        world.tick(A, 100)
    assert world.held(full) == {b"last": deleted}


@pytest.mark.parametrize("part", [WRITER.size, VERSION.size], ids=["writers", "deletions"])
def test_full_node_does_not_fetch_a_value_with_the_size_of_a_huge_tombstone(part: int) -> None:
    large = state(version(dot("a", 1), bytes(20 * part)))
    held = {b"%d" % number: OTHER for number in range(merkle_comparison.PAGE_KEYS)} | {
        b"last": large
    }
    world = pair({}, held)
    world.nodes[A].admission.memory.on_sample(2_000_000, 0, 1_000_000)
    world.tick(A)
    fetched = {key for _, one in world.sent if isinstance(one, Fetch) for key in one.keys}
    assert world.nodes[A].background.sync.status()["comparisons"] == 1
    assert fetched == held.keys() - {b"last"}


def test_comparisons_continue_after_a_pulled_page_with_a_tombstone_could_not_be_logged() -> None:
    held = {b"deleted": state(version(dot("a", 1), None)), b"k": OLD}
    world = pair({}, dict(held))
    world.failing_appends = 1
    for _ in range(5):
        world.tick(A)
    assert world.held(A) == held


@pytest.mark.extended
def test_repair_on_demand_waits_longer_for_a_hashing_peer_but_not_for_ever() -> None:
    world = pair({b"k": OLD}, {b"other": OLD})
    world.nodes[B].replica.forest._effort = 0
    world.nodes[A].background.rounds.on_demand([0], NOBODY)
    for _ in range(merkle_comparison.MAX_WAITS + 10):
        world.tick(A, 100)
    assert repair_status(world.nodes[A])["failed"] == 0
    for _ in range(merkle_comparison.MAX_DEMANDED_WAITS):
        world.tick(A, 100)
    assert repair_status(world.nodes[A])["failed"] == 1


def test_peer_whose_tree_is_never_ready_does_not_stop_the_repair_of_other_peers() -> None:
    settings = Settings(partitions=1, times=Times(repair_s=10.0))
    world = World(RING, {A: {b"k": OLD}, B: {b"k": OLD}, C: {}}, settings)
    world.nodes[B].replica.forest._effort = 0
    for _ in range(400):
        world.tick(A, 100)
    assert world.sent[0][0] == B and world.held(C) == {b"k": OLD}


@pytest.mark.parametrize("full", [A, B], ids=["the initiator", "its peer"])
@pytest.mark.parametrize("lack", ["memory", "disk"])
def test_node_at_its_hard_limit_gives_keys_to_anti_entropy_but_takes_none(
    monkeypatch: pytest.MonkeyPatch, full: bytes, lack: str
) -> None:
    monkeypatch.setattr("dynamo_ray.core.anti_entropy.responder.PAGE_KEYS", 2)
    held = {node: {b"%d%s" % (i, node): OLD for i in range(6)} for node in (A, B)}
    world = pair(dict(held[A]), dict(held[B]))
    admission = world.nodes[full].admission
    if lack == "memory":
        admission.memory.on_sample(2_000_000, 0, 1_000_000)
    else:
        admission.disk.on_sample(DiskSpace(10, 1000, 100, 0, 0))
    world.tick(A)
    assert world.held(full) == held[full]
    assert world.held(B if full == A else A) == held[A] | held[B]
    assert repair_status(world.nodes[A])["round_s"] is None


def test_anti_entropy_round_stays_unfinished_while_a_peer_reports_possible_data_loss() -> None:
    world = pair({b"k": OLD}, {b"l": OLD})
    world.nodes[B].replica.doubted = frozenset({0})
    world.tick(A)
    assert world.held(A) == world.held(B) == {b"k": OLD, b"l": OLD}
    assert repair_status(world.nodes[A])["round_s"] is None
    world.nodes[B].replica.doubted = frozenset()
    world.tick(A)
    assert repair_status(world.nodes[A])["round_s"] is not None


def test_possibly_incomplete_replica_starts_no_merkle_comparison(monkeypatch) -> None:
    monkeypatch.undo()
    world = pair({b"k": OLD}, {})
    world.nodes[A].replica.doubted = frozenset({0})
    world.tick(A)
    assert world.kinds and world.held(B) == {}, "only its rebuild runs"


def test_key_deleted_during_a_merkle_comparison_is_not_sent() -> None:
    """The comparison buffers no states, so it cannot send a key that was deleted meanwhile."""
    world = pair({b"k": OLD}, {})
    node = world.nodes[A]
    world.now_ms += 1100
    [compare] = node.on_tick(world.now_ms, 0, NOBODY)
    assert isinstance(compare, SendToPeer)
    [descend] = node.on_peer(B, compare.message, Compared(b"\1" * WIDTH, True))
    assert isinstance(descend, SendToPeer)
    buckets = bytes(WIDTH * BRANCHES)
    [asked] = node.on_peer(B, descend.message, SubtreeDigests(buckets))
    assert isinstance(asked, SendToPeer) and isinstance(asked.message, Enumerate)
    del node.replica.maps[0][b"k"]
    assert node.on_peer(B, asked.message, Enumerated([], [], [], True)) == []


def test_anti_entropy_sends_only_logged_states_and_does_not_wait_for_the_log() -> None:
    """A key that is written all the time always has an unlogged change (rule persist-first)."""
    world = pair({b"hot": OLD, b"removed": OLD}, {})
    node = world.nodes[A]
    node.on_request("to", Merge([b"hot", b"hot", b"new"], [0] * 3, [NEW, OTHER, OLD]), 0, 0, 0)
    node.on_request("to", Merge([b"new"], [0], [NEW]), 0, 0, 0)
    world.now_ms += 1100
    [compare] = node.on_tick(world.now_ms, 0, NOBODY)
    assert isinstance(compare, SendToPeer)
    node.on_request("to", Reap([b"removed"], [0], [digest(OLD)], [None]), 0, 0, 0)
    [merge_] = node.on_peer(B, compare.message, Compared(bytes(WIDTH), True))
    assert isinstance(merge_, SendToPeer) and merge_.message == Merge([b"hot"], [0], [OLD])
    assert node.on_peer(B, merge_.message, Merged()) == []
    assert repair_status(node)["round_s"] is not None


def test_reply_to_a_hinted_handoff_does_not_end_a_merkle_comparison_with_the_same_peer() -> None:
    world = pair({b"k": OLD}, {})
    node = world.nodes[A]
    node.replica.hints.add(B, b"k", 0, len(OLD))
    world.now_ms += 1100
    out = node.on_tick(world.now_ms, 0, NOBODY)
    hint, compare = (effect for effect in out if isinstance(effect, SendToPeer))
    assert isinstance(hint.message, Merge) and isinstance(compare.message, Compare)
    node.on_peer(B, hint.message, Merged())
    assert not len(node.replica.hints)
    assert node.background.sync.has_sent(compare.message)


def asked(world: World, message: Any) -> Any:
    [answer] = world.nodes[B].on_request("to", message, 0, 0, 0)
    assert isinstance(answer, SendReply)
    return answer.message


@pytest.mark.parametrize(
    "message",
    [
        Compare(1, b""),
        Compare(-1, b""),
        Compare(True, b""),
        Compare([0], b""),  # type: ignore[arg-type]
        Compare(0, "root"),  # type: ignore[arg-type]
        CompareSubtrees(0, [BRANCHES]),
        CompareSubtrees(0, list(range(BRANCHES)) * 2),
        Enumerate(0, [1024], b""),
        Enumerate(0, 5, b""),  # type: ignore[arg-type]
        Enumerate(0, [1], "after"),  # type: ignore[arg-type]
    ],
)
def test_malformed_merkle_comparison_request_is_refused(message: Any) -> None:
    answer = asked(pair({}, {}), message)
    assert isinstance(answer, Refused) and answer.code == Code.BAD_REQUEST


def test_merkle_comparison_answer_waits_until_its_data_is_logged() -> None:
    world = pair({}, {})
    node = world.nodes[B]
    [record] = node.on_request("to", Merge([b"k"], [0], [OLD]), 0, 0, 0)
    assert isinstance(record, Persist)
    for message in (Compare(0, b""), CompareSubtrees(0, [1]), Enumerate(0, [bucket_of(b"k")], b"")):
        assert node.on_request("to", message, 0, 0, 0) == []
    out = [
        one.message
        for one in [*node.on_appended(1), *node.on_synced(1)]
        if isinstance(one, SendReply)
    ]
    assert out[0] == Merged() and len(out) == 4
    assert out[3] == Enumerated([b"k"], [digest(OLD)], [len(OLD)], True)
