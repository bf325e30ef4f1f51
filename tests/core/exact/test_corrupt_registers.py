"""Tests that an owner stores no corrupt content or register from another node."""

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.content import HEAD
from dynamo_ray.core.exact.validity import is_valid_page
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.core.messages.paxos import Ballots, SetCutoff, Vote, Voted
from dynamo_ray.sim.checkers.linearizable import NoResult
from tests.core.exact.stage import Stage


def truncate(source, target, message) -> bool:
    """Cut short the contents and registers in a message, and let it pass."""
    column = getattr(message, "contents" if isinstance(message, Vote) else "registers", [])
    column[:] = [one and one[:-20] for one in column]
    return False


def accept(stage: Stage) -> int:
    stage.put(0, b"new")
    return 1


def move(stage: Stage) -> int:
    stage.move(0, to=3, by=0)
    return 3


def recovery(stage: Stage) -> int:
    stage.lose_disk(1)
    return 1


@pytest.mark.parametrize("way", [accept, move, recovery])
def test_node_does_not_store_a_register_that_was_truncated_in_transit(way) -> None:
    stage = Stage()
    stage.put(0, b"value")
    stage.go(10)
    stage.holds = truncate
    target = stage.nodes[way(stage)]
    stage.go(1000)
    stored = dict(target.owner.registers.maps[0])
    stored.pop(b"", None)
    assert all(one.endswith(b"value") for one in stored.values())


def test_truncated_paxos_register_or_partition_metadata_fails_validation() -> None:
    stage = Stage()
    stage.do(0, Kind.DELETE)
    stored = stage.nodes[0].owner.registers.maps[0]
    register, meta = stored[b"k"], stored[b""]
    assert is_valid_page([register, None], meta)
    assert not any(is_valid_page([register[:end]], b"") for end in range(len(register)))
    assert not any(is_valid_page([], meta[:end]) for end in range(1, len(meta)))


@pytest.mark.parametrize(
    "kept", [0, 10, HEAD.size + 10], ids=["empty", "in the head", "in the ids"]
)
def test_proposer_does_not_adopt_a_corrupt_value_from_an_acceptors_reply(kept) -> None:
    def cut(source, target, message) -> bool:
        if isinstance(message, Voted) and source is stage.nodes[1]:
            message.contents[:] = [one and one[:kept] for one in message.contents]
        return False

    stage = Stage()
    stage.only(1, 2)
    stage.put(1, b"value")
    stage.only(0, 1)
    stage.holds = cut
    assert isinstance(stage.get(0), NoResult)
    stage.only()
    assert stage.get(0) == b"value"


@pytest.mark.parametrize("kind", [Voted, Ballots, SetCutoff])
def test_corrupt_metadata_about_garbage_collected_keys_in_a_paxos_message_is_not_stored(
    kind, monkeypatch
) -> None:
    watermark = bytes(16) + b"junk"  # an id and half of a version number

    def damage(source, target, message) -> bool:
        if isinstance(message, kind):
            if kind is Voted:
                message.watermarks[:] = [one and watermark for one in message.watermarks]
            else:
                object.__setattr__(message, "watermark", watermark)
            damaged.append(message)
        return False

    monkeypatch.setattr(gc, "ID_RETENTION_MS", 1000)
    stage, damaged = Stage(), []
    stage.do(0, Kind.DELETE)
    stage.go(6000)
    stage.only(0, 1)
    stage.holds = damage
    stage.put(0, b"value")
    stage.do(0, Kind.DELETE)
    stage.go(6000)
    stored = [one for node in stage.nodes for one in node.owner.registers.maps[0].values()]
    assert damaged and not any(b"jun" in one for one in stored)


def shortened(column: list[bytes]) -> list[bytes]:
    return [one[:5] for one in column]


def lengthened(column: list[bytes]) -> list[bytes]:
    return [one and one + b"junkjunk" * 2 for one in column]


def emptied(column: list[bytes]) -> list[bytes]:
    return []


@pytest.mark.parametrize(
    ("kind", "name", "change"),
    [
        (Voted, "promised", shortened),
        (Voted, "promised", lengthened),
        (Voted, "accepted", emptied),
        (Vote, "following", lengthened),
        (Ballots, "ballots", emptied),
    ],
)
def test_corrupt_ballot_is_not_stored_and_does_not_crash_the_node(
    kind, name, change, monkeypatch
) -> None:
    def damage(source, target, message) -> bool:
        if isinstance(message, kind) and any(column := getattr(message, name)):
            column[:] = change(column)
            damaged.append(message)
        return False

    monkeypatch.setattr(gc, "ID_RETENTION_MS", 1000)
    stage, damaged = Stage(), []
    stage.put(1, b"value")
    stage.only(0, 1)
    stage.holds = damage
    stage.do(0, Kind.DELETE)
    stage.put(0, b"other")
    stage.do(0, Kind.DELETE)
    stage.go(6000)
    stored = [one for node in stage.nodes for one in node.owner.registers.maps[0].values()]
    assert damaged and not any(b"junk" in one for one in stored)


def test_vote_with_a_truncated_ballot_does_not_hide_the_latest_value() -> None:
    def cut(source, target, message) -> bool:
        if isinstance(message, Voted):
            message.accepted[:] = shortened(message.accepted)
        return False

    stage = Stage()
    stage.put(0, b"old")
    stage.only(1, 2)
    stage.put(1, b"new")
    stage.only(0, 1)
    stage.holds = cut
    assert isinstance(stage.get(0), NoResult)
    stage.release()
    assert stage.get(0) == b"new"
