"""Tests of `nothing_reappears` with a put that was minted on both sides of a split.

Node a mints the first attempt, which has no mark, and node b mints the retry. A client reads at a,
and overwrites at b.
"""

import pytest

from dynamo_ray.core.versions.clock import WRITER_BYTES, Dot
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT, VersionBody, mint
from dynamo_ray.core.versions.tickets import ticket_of, with_rivals
from dynamo_ray.core.versions.version import Kind, clock_of
from dynamo_ray.sim.checkers.history import OK, ClockRead, History, Read, RunConfig, Write
from dynamo_ray.sim.checkers.ordinary_keys import SPREAD_US, Oracle, nothing_reappears

KEY = b"key"
PUT, OVERWRITE, OTHER = (bytes([number]) * 16 for number in (1, 2, 3))
MARK = mark_of(PUT, PUT)


class Nodes:
    def __init__(self) -> None:
        self.history = History(RunConfig(keep_us=10 * SPREAD_US))
        self.states: dict[str, bytes] = {}

    def mint(self, node, counter, put, context, is_logged=True, ticket=0) -> None:
        """Mint a put. One with a `ticket` from node a has read `context`, and was given none."""
        write = Write(put[0], "c", KEY, put, context, put, 0, 2, False, 0, 0, OK)
        before, dot = self.states.get(node), Dot(node.encode() * WRITER_BYTES, counter)
        stored, covered = put, context
        if ticket:
            stored = ticket_of(b"a", ticket)
            write.context, write.read = None, ClockRead(0, context, stored)
            covered = with_rivals(before, context, stored) if before else context
        self.history.add_write(write)
        after = mint(before, dot, covered, VersionBody(Kind.VALUE, 1, 0, stored, put)).state
        self.history.on_minted(node, 0, KEY, put, context, before, after)
        if is_logged:
            self.log(node, after)

    def log(self, node: str, state: bytes) -> None:
        self.states[node] = state
        self.history.on_logged(node, 0, KEY, state)

    def allows(self, state: bytes) -> bool:
        self.history.reads = [Read("c", KEY, 2, False, SPREAD_US, SPREAD_US, OK, state)]
        return not any(nothing_reappears(Oracle(self.history)))


class Split(Nodes):
    def __init__(self, put_at_a: bytes = PUT, is_marked_at_a: bool = False) -> None:
        super().__init__()
        self.mint("a", 1, put_at_a, CONCURRENT)
        self.mint("b", 1, PUT, CONCURRENT)
        for node in "ab" if is_marked_at_a else "b":
            self.log(node, with_mark(self.states[node], MARK))
        self.mint("b", 2, OVERWRITE, clock_of(self.states["a"]))


BOTH_VISIBLE = Split().states["b"]


def test_checker_lets_a_retry_revive_an_overwritten_value_if_it_looks_like_a_new_put() -> None:
    # If a had minted another put, b would have got the same bytes, and hiding would lose a write.
    assert Split(put_at_a=OTHER).states["b"] == BOTH_VISIBLE
    assert Split().allows(BOTH_VISIBLE)


def test_checker_reports_a_node_that_saw_a_put_and_its_retry_but_did_not_deduplicate_them() -> None:
    split = Split()
    split.log("a", BOTH_VISIBLE)
    assert not split.allows(BOTH_VISIBLE)


def test_checker_reports_an_overwritten_put_that_is_still_visible_after_replicas_merge() -> None:
    split = Split()
    split.log("b", merge(split.states["b"], split.states["a"]))
    assert split.allows(split.states["b"])
    assert not split.allows(BOTH_VISIBLE)


def test_checker_reports_an_overwritten_value_revived_by_a_retry_that_nodes_could_detect() -> None:
    split = Split(is_marked_at_a=True)
    assert split.allows(split.states["b"])
    assert not split.allows(BOTH_VISIBLE)


def test_checker_fails_if_an_overwritten_put_is_still_visible_when_the_simulation_ends() -> None:
    split = Split()
    split.history.finals[KEY] = {"b": BOTH_VISIBLE}
    assert any(nothing_reappears(Oracle(split.history)))


@pytest.mark.parametrize("is_logged", [False, True])
def test_checker_counts_an_overwrite_only_if_a_node_logged_it(is_logged: bool) -> None:
    nodes = Nodes()
    nodes.mint("a", 1, PUT, CONCURRENT, ticket=1)
    first = nodes.states["a"]
    nodes.mint("a", 2, OVERWRITE, CONCURRENT, is_logged, ticket=2)
    # The retry has not read its rival, and b lacks that, so it replaces nothing.
    nodes.mint("b", 1, OVERWRITE, CONCURRENT, ticket=2)
    nodes.log("b", with_mark(nodes.states["b"], mark_of(OVERWRITE, ticket_of(b"a", 2))))
    nodes.mint("b", 2, OTHER, clock_of(nodes.states["b"]))
    nodes.history.finals[KEY] = {"b": merge(first, nodes.states["b"])}
    assert any(nothing_reappears(Oracle(nodes.history))) == is_logged
