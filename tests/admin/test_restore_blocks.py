"""Tests that a restore decides for a whole block what it would decide for each of its keys."""

from itertools import product

import pytest

from dynamo_ray.add_ons.crdt.logic.header import _RESERVATIONS
from dynamo_ray.admin import restore_states
from dynamo_ray.admin.restore_blocks import Planner, compare
from dynamo_ray.admin.restore_report import DryRunCounts, RestoreResult
from dynamo_ray.codecs.add_ons import SHARED
from dynamo_ray.core.versions.clock import Clock
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.restoring import restorer_id
from dynamo_ray.core.versions.version import Kind, State, Version, encode
from tests.core.histories import dot

NOW_MS, WRITER = 1000, restorer_id(1, bytes(8))


def written(node, counter, payload, expiry_ms):
    new, kind = dot(node, counter), Kind.TOMBSTONE if payload is None else Kind.VALUE
    version = Version(new, kind, 5, expiry_ms, f"{node}{counter:15}".encode(), payload or b"")
    return encode(State(Clock({new.writer: counter, dot("c", 1).writer: 1}), (version,)))


CONTENTS = list(product([None, b"", b"x"], [0, NOW_MS, NOW_MS + 1]))
EASY = [written(node, count, *one) for node in "ab" for count, one in enumerate(CONTENTS, 1)]
STATES = [*EASY, merge(EASY[3], EASY[-1]), written("a", 20, SHARED.magic, 0)]
STATES.append(written("b", 20, min(_RESERVATIONS), 0))  # an empty shared value
HELD, SAVED = map(list, zip(*product([b"", *STATES], STATES), strict=True))
PAIRS = [(held or None, saved) for held, saved in zip(HELD, SAVED, strict=True)]


@pytest.fixture(params=["1", "0"], ids=["C", "Python"])
def result(request, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_NATIVE", request.param)
    return RestoreResult(0, [])


def report_of(decisions):
    result = RestoreResult(0, [])
    for one in filter(None, decisions):
        (result.shared if one.is_shared else result.ordinary).add(one.outcome)
    return result.to_dict()


def test_merging(result):
    Planner(result, WRITER).merging(HELD, SAVED, NOW_MS)
    assert result.to_dict() == report_of(restore_states.merging(*x, NOW_MS) for x in PAIRS)
    assert result.shared.present


def test_overwriting(result):
    rows = {b"%d" % row: pair for row, pair in enumerate(PAIRS)}
    each = [restore_states.overwrite(key, *pair, WRITER, NOW_MS) for key, pair in rows.items()]
    states = Planner(result, WRITER).overwrite(list(rows), HELD, SAVED, NOW_MS)
    assert states == [one.state for one in each] and result.to_dict() == report_of(each)


def test_keys_that_are_only_in_the_cluster(result):
    Planner(result, WRITER).unsaved(STATES, NOW_MS)
    assert result.to_dict() == report_of(restore_states.unsaved(x, NOW_MS) for x in STATES)


def test_dry_run():
    block, each = DryRunCounts(), DryRunCounts()
    compare(block, HELD, SAVED)
    for pair in PAIRS:
        each.count(*pair)
    assert block == each


def test_tombstones_and_values_with_a_lifetime_are_no_hard_rows(result, monkeypatch):
    monkeypatch.delattr(restore_states, "_contents")
    for held in EASY, [b""] * len(EASY):
        Planner(result, WRITER).merging(held, EASY, NOW_MS)
        Planner(result, WRITER).overwrite([b"k"] * len(EASY), held, EASY, NOW_MS)
    assert result.ordinary.restored == result.ordinary.present == 16
