"""Tests that the read repair of a recent version is delayed, and is still made if it is needed."""

from typing import Any

import pytest

from dynamo_ray.core.coordination.coordinator import Coordinator, ToNode
from dynamo_ray.core.coordination.delayed_repair import BATCH_KEYS, RECENT_MS, DelayedRepairs
from dynamo_ray.core.messages.messages import Fetch, Fetched, Merge
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.version import put_ids_of
from tests.core.coordination.coordinators import (
    GET,
    OWNERS,
    WALL,
    ask,
    coordinator,
    reply,
    to_client,
)
from tests.core.histories import dot, state, version


def minted_at(wall_ms: int) -> bytes:
    return state(version(dot("a", 1), b"v")._replace(wall_ms=wall_ms))


RECENT = minted_at(WALL - RECENT_MS + 1)


def answer_all(at: Coordinator, fetches: list[Any], *states: bytes | None) -> list[Any]:
    pairs = zip(fetches, states, strict=True)
    return [effect for fetch, one in pairs for effect in reply(at, fetch, Fetched([one]))]


def repairs_in(out: list[Any]) -> list[tuple[bytes, Merge]]:
    return [(one.node, one.message) for one in out if isinstance(one, ToNode)]


def read_again(at: Coordinator) -> list[Any]:
    assert at.on_tick(0.2, WALL) == [], "a copy that is in flight gets at least a whole tick"
    fetches = at.on_tick(0.3, WALL)
    assert [(one.node, type(one.message)) for one in fetches] == [(one, Fetch) for one in OWNERS]
    return fetches


@pytest.mark.parametrize("held", [RECENT, minted_at(WALL + 10**9)], ids=["recent", "wrong clock"])
def test_owner_that_still_lacks_a_recent_version_is_repaired_later(held: bytes) -> None:
    at = coordinator()
    assert not repairs_in(answer_all(at, ask(at, GET), held, None, held))
    out = answer_all(at, read_again(at), held, None, held)
    ((node, repair),) = repairs_in(out)
    assert (node, repair.states) == (OWNERS[1], [held]) and not to_client(out)
    assert at.on_tick(0.4, WALL) == at.on_tick(0.5, WALL) == [] and at.in_flight == 0


def test_read_repair_is_skipped_if_the_missing_write_was_only_in_flight() -> None:
    at = coordinator()
    for _ in range(5):
        assert not repairs_in(answer_all(at, ask(at, GET), None, None, RECENT))
    counted = at.missed.to_dict()
    assert answer_all(at, read_again(at), RECENT, RECENT, RECENT) == []
    assert at.repaired == 0 and at.missed.to_dict() == counted


@pytest.mark.parametrize(
    "held",
    [minted_at(WALL - RECENT_MS), with_mark(RECENT, mark_of(bytes(16), put_ids_of(RECENT)[0]))],
    ids=["older", "minted twice"],
)
def test_read_repair_is_immediate_for_an_old_write_or_a_write_that_was_retried(
    held: bytes,
) -> None:
    at = coordinator()
    ((node, _),) = repairs_in(answer_all(at, ask(at, GET), held, None, held))
    assert node == OWNERS[1] and at.on_tick(0.2, WALL) == at.on_tick(0.3, WALL) == []


def test_version_of_a_stand_in_is_not_repaired_later_either() -> None:
    at, down = coordinator(), frozenset(OWNERS[1:])
    at.on_suspected(down, down, 0.0, WALL)

    def answer(fetches: list[Any]) -> list[Any]:
        up = [one for one in fetches if one.node not in down]
        out = answer_all(at, up, *(None if one.node in OWNERS else RECENT for one in up))
        lost = [one for one in fetches if one.node in down]
        return out + [effect for one in lost for effect in at.on_failure(one.call, False, 0, WALL)]

    assert not repairs_in(answer(ask(at, GET))) and at.on_tick(0.2, WALL) == []
    assert at.on_tick(0.3, WALL) == []


@pytest.mark.parametrize(("size", "most"), [(1000, 10), (1, BATCH_KEYS)])
def test_delayed_read_repair_rereads_all_its_keys_in_batches_of_bounded_size(
    size: int, most: int
) -> None:
    delayed = DelayedRepairs(batch_bytes=20_000)
    for number in range(3 * BATCH_KEYS):
        delayed.add(b"%d" % number, 30_000 if number == 0 else size)
    assert delayed.on_tick() == []
    sizes = [len(batch) for batch in delayed.on_tick()]
    assert sizes[0] == 1 and max(sizes) == most and sum(sizes) == 3 * BATCH_KEYS
    assert delayed.on_tick() == []
