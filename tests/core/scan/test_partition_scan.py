"""Tests of reading a whole partition in pages from all its nodes without missing a key."""

from collections.abc import Callable
from itertools import pairwise
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_ray.core.scan.partition_scan import (
    EpochMismatch,
    FetchView,
    Page,
    PartitionScan,
    RequestPage,
    Rows,
    ScanDone,
    merged,
    rest_of,
)
from dynamo_ray.core.scan.retries import PAUSE_S, TRIES
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.version import Kind, State, Version, encode

Held = dict[bytes, bytes]
Placed = tuple[list[bytes], list[bytes], bytes]


def state(writer: int, counter: int = 1) -> bytes:
    name = bytes([writer]) * 30
    version = Version(Dot(name, counter), Kind.VALUE, 0, 0, bytes(16), b"%d" % counter)
    return encode(State(Clock({name: counter}), (version,)))


def page(held: Held, after: bytes, size: int, complete: bool = True) -> Page:
    keys = sorted(key for key in held if key > after)[:size]
    return Page(keys, [held[key] for key in keys], len(keys) < size, complete)


def scan(
    stand_ins: list[bytes],
    owners: list[bytes],
    answer: Callable[[RequestPage], Page | EpochMismatch | None],
    learn: Callable[[FetchView], Placed] = lambda learn: pytest.fail("no node refused"),
    epoch: bytes = b"",
) -> tuple[Held, ScanDone]:
    """Run a scan to completion, and return the states found and the final effect."""
    current, found, keys = PartitionScan(stand_ins, owners, epoch), {}, [b""]
    effects = current.start()
    while True:
        asks = [effect for effect in effects if isinstance(effect, RequestPage)]
        for effect in effects:
            if isinstance(effect, Rows):
                keys += effect.keys
                found |= dict(zip(effect.keys, effect.states, strict=True))
            elif isinstance(effect, ScanDone):
                assert all(a < b for a, b in pairwise(keys)) and not asks
                return found, effect
        if isinstance(effects[-1], FetchView):
            assert not asks
            effects = current.on_ring(*learn(effects[-1]))
        else:
            effects = current.on_pages({ask.node: answer(ask) for ask in asks})


def test_scan_returns_each_key_once_with_its_merged_state() -> None:
    nodes = {
        b"s": {b"k3": state(3)},
        b"a": {b"k1": state(1), b"k2": state(1, 2), b"k3": state(1)},
        b"b": {b"k1": state(1), b"k2": state(1, 1), b"k4": state(2)},
    }
    found, swept = scan([b"s"], [b"a", b"b"], lambda ask: page(nodes[ask.node], ask.after, 2))
    assert found == {
        b"k1": state(1),
        b"k2": state(1, 2),
        b"k3": merge(state(3), state(1)),
        b"k4": state(2),
    }
    assert swept == ScanDone(frozenset())


def test_scan_returns_all_keys_it_could_read_and_reports_nodes_that_failed_midway() -> None:
    nodes = {node: {b"%d" % i: state(1) for i in range(9)} for node in (b"a", b"b", b"c", b"s")}
    nodes[b"c"][b"c only"] = state(9)
    asked: list[RequestPage] = []

    def answer(ask: RequestPage) -> Page | None:
        asked.append(ask)
        if ask.node == b"a" or (ask.node == b"b" and ask.after):
            return None
        return page(nodes[ask.node], ask.after, 2, complete=ask.node != b"c")

    found, swept = scan([b"s"], [b"a", b"b", b"c"], answer)
    assert found == nodes[b"c"]
    assert swept == ScanDone(frozenset({b"a", b"b", b"c"}))
    assert sum(ask.node == b"a" for ask in asked) == 1, "an unresponsive node is asked only once"


def test_scan_reports_a_node_as_missing_if_any_of_its_replies_is_flagged_incomplete() -> None:
    held = {b"%d" % i: state(1) for i in range(5)}
    _, swept = scan([], [b"a"], lambda ask: page(held, ask.after, 2, complete=bool(ask.after)))
    assert swept == ScanDone(frozenset({b"a"}))


@pytest.mark.parametrize("stand_ins", [[], [b"s"]])
def test_scan_reports_every_node_as_not_scanned_if_none_of_them_answers(
    stand_ins: list[bytes],
) -> None:
    assert scan(stand_ins, [b"a"], lambda ask: None) == (
        {},
        ScanDone(frozenset({b"a", *stand_ins})),
    )
    assert scan([], [], lambda ask: None) == ({}, ScanDone(frozenset()))


KEYS = st.binary(min_size=1, max_size=2)


@pytest.mark.extended
@settings(deadline=None)
@given(st.dictionaries(KEYS, st.integers(1, 9), max_size=12), st.data())
def test_scan_finds_a_key_that_hinted_handoff_moves_during_the_scan(
    kept: dict[bytes, int], data
) -> None:
    """A stand-in may deliver a key to its owner and delete it between any two pages."""
    nodes: dict[bytes, Held] = {
        b"s": {key: state(writer) for key, writer in kept.items()},
        b"t": {key: state(writer + 10) for key, writer in kept.items() if writer % 2},
        b"a": dict.fromkeys(data.draw(st.lists(KEYS, max_size=6)), state(99)),
        b"b": {},
    }
    wanted: Held = {}
    for held in nodes.values():
        wanted |= {key: merge(wanted.get(key, one), one) for key, one in held.items()}

    def answer(ask: RequestPage) -> Page:
        for stand_in, owner in ((b"s", b"a"), (b"t", b"b")):
            if nodes[stand_in] and data.draw(st.booleans()):
                key = data.draw(st.sampled_from(sorted(nodes[stand_in])))
                home = nodes[stand_in].pop(key)
                nodes[owner][key] = merge(nodes[owner].get(key, home), home)
        return page(nodes[ask.node], ask.after, data.draw(st.integers(1, 3)))

    found, swept = scan([b"s", b"t"], [b"a", b"b"], answer)
    assert found == wanted and not swept.missing


def test_merge_of_scan_pages_omits_the_keys_after_a_given_upper_bound() -> None:
    pages = [Page([b"a", b"c"], [state(1), state(1)], True), Page([b"b"], [state(2)], True)]
    assert merged(pages, b"b").keys == [b"a", b"b"]
    assert merged(pages, None).keys == [b"a", b"b", b"c"]
    assert rest_of(pages[0], b"b") == Page([b"c"], [state(1)], True)


class Moving:
    """Simulated nodes that move slots and deliver hints between the pages of a scan.

    Each acknowledged write is on only one node. `told` maps each node to the latest ring that it
    knows.
    """

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.rings = [[b"a", b"b"]]
        self.nodes: dict[bytes, Held] = {name: {} for name in (b"a", b"b", b"c", b"d")}
        self.told = dict.fromkeys(self.nodes, 0)
        self.hints: list[tuple[bytes, bytes, int]] = []  # (key, stand-in, slot)
        for number in range(rng.randint(1, 16)):
            key, slot = b"%d" % rng.randint(0, 20), rng.randint(0, 1)
            keeper = rng.choice([b"c", b"d", self.rings[0][slot]])
            self.nodes[keeper][key] = merge(self.nodes[keeper].get(key, state(0)), state(number))
            self.hints += [(key, keeper, slot)] if keeper in (b"c", b"d") else []

    def placed(self, ring: int) -> Placed:
        owners = self.rings[ring]
        return [node for node in self.nodes if node not in owners], owners, b"".join(owners)

    def held(self) -> Held:
        found: Held = {}
        for held in self.nodes.values():
            found |= {key: merge(found.get(key, one), one) for key, one in held.items()}
        return found

    def step(self) -> None:
        """Apply one random event: move a slot, deliver a hint, update a view or delete copies."""
        what, owners = self.rng.randint(0, 5), self.rings[-1]
        if what == 0 and len(self.rings) < 5:
            slot = self.rng.randint(0, 1)
            target = self.rng.choice([node for node in self.nodes if node not in owners])
            self.give(owners[slot], target)
            moved = [target if at == slot else node for at, node in enumerate(owners)]
            self.rings.append(moved)
            self.told[owners[slot]] = len(self.rings) - 1
        elif what == 1 and self.hints:
            key, keeper, slot = self.hints.pop()
            self.give(keeper, owners[slot], [key])
        elif what == 2:
            self.told[self.rng.choice(sorted(self.nodes))] = len(self.rings) - 1
        elif what == 3:
            for node, held in self.nodes.items():
                if node not in owners and self.told[node] == len(self.rings) - 1:
                    kept = {key for key, keeper, _ in self.hints if keeper == node}
                    for key in held.keys() - kept:
                        del held[key]

    def give(self, source: bytes, target: bytes, keys: list[bytes] | None = None) -> None:
        to = self.nodes[target]
        for key in self.nodes[source] if keys is None else keys:
            one = self.nodes[source].get(key)
            if one is not None:
                to[key] = merge(to.get(key, one), one)

    def answer(self, ask: RequestPage) -> Page | EpochMismatch:
        self.step()
        if ask.epoch not in (None, b"".join(self.rings[self.told[ask.node]])):
            return EpochMismatch()
        return page(self.nodes[ask.node], ask.after, self.rng.randint(1, 3))

    def learn(self, learn: FetchView) -> Placed:
        """Return the newest placement known to the refusing nodes. After a pause, all learn it."""
        self.step()
        self.seen = max([self.seen, *(self.told[node] for node in learn.nodes)])
        if learn.after_s:
            self.told |= {node: max(self.told[node], self.seen) for node in learn.nodes}
        return self.placed(self.seen)

    seen = 0


@pytest.mark.extended
@settings(deadline=None, max_examples=300)
@given(st.integers())
def test_partition_that_changes_hands_during_a_scan_is_read_whole(seed: int) -> None:
    moving = Moving(Random(seed))
    wanted = moving.held()
    found, swept = scan([b"c", b"d"], [b"a", b"b"], moving.answer, moving.learn, b"ab")
    assert found.keys() == wanted.keys() and not swept.missing
    assert all(merge(found[key], one) == found[key] for key, one in wanted.items())


def test_scan_resumes_after_the_last_found_key_if_owners_change() -> None:
    held = {b"%d" % i: state(1) for i in range(6)}
    asked: list[RequestPage] = []

    def answer(ask: RequestPage) -> Page | EpochMismatch | None:
        asked.append(ask)
        if ask.epoch == b"old" and ask.after:
            return EpochMismatch()
        return page(held, ask.after, 3) if ask.node in (b"a", b"d") else None

    found, swept = scan([b"d"], [b"a"], answer, lambda learn: ([b"e"], [b"d"], b"new"), b"old")
    assert found == held
    assert asked[-3:] == [
        RequestPage(b"e", b"2"),
        RequestPage(b"d", b"2", b"new"),
        RequestPage(b"d", b"5", b"new"),
    ]
    assert swept.missing == {b"e"}, "nodes of the abandoned page do not count as missing"


def test_scan_reports_a_node_as_missing_after_repeated_refusals_for_a_ring_mismatch() -> None:
    held, pauses = {b"k": state(1)}, []

    def learn(learn: FetchView) -> Placed:
        assert list(learn.nodes) == [b"b"]
        pauses.append(learn.after_s)
        return [b"s"], [b"a", b"b"], b"x"

    asked: list[RequestPage] = []

    def answer(ask: RequestPage) -> Page | EpochMismatch:
        asked.append(ask)
        return EpochMismatch() if ask.node == b"b" else page(held, ask.after, 9)

    found, swept = scan([b"s"], [b"a", b"b"], answer, learn, b"x")
    assert found == held and swept.missing == {b"b"}
    assert pauses == [0.0] + [PAUSE_S] * (TRIES - 1)
    assert [ask.node for ask in asked[:3]] == [b"s", b"a", b"b"]
    assert {ask.node for ask in asked[3:]} == {b"b"}, "only the refusing node is asked again"


def test_fallback_replica_that_refuses_once_is_asked_again() -> None:
    answers: list[Page | EpochMismatch] = [EpochMismatch(), page({b"k": state(1)}, b"", 9)]

    def answer(ask: RequestPage) -> Page | EpochMismatch:
        return answers.pop(0) if ask.node == b"s" else page({}, b"", 9)

    found, _ = scan([b"s"], [b"a"], answer, lambda learn: ([b"s"], [b"a"], b""))
    assert found.keys() == {b"k"}
