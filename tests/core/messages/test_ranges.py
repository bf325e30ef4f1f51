"""Tests of how a node answers prefix queries: in key order, and only with logged keys."""

from collections.abc import Iterator
from typing import Any

import pytest

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Persist, Wake
from dynamo_ray.core.messages.messages import Code
from dynamo_ray.core.messages.ranges import Range, Ranged, has_value
from dynamo_ray.core.messages.summaries import summary_from
from dynamo_ray.core.node import ranges
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.ranges import RangeQueries
from dynamo_ray.core.replica import key_index
from dynamo_ray.core.settings import Settings
from dynamo_ray.native import new_map
from tests.core.histories import placement
from tests.core.node.nodes import HELD as STATE
from tests.core.node.nodes import NOW, B, answers, ask, code_of, node
from tests.core.node.test_exact_pages import DELETED, HELD, owner
from tests.core.replica.replicas import mint
from tests.core.replica.test_key_index import native

SETTINGS = Settings(partitions=2)


def reply_of(out: list[Any]) -> Ranged:
    (message,) = answers(out)
    assert isinstance(message, Ranged)
    return message


def test_key_is_listed_only_after_it_is_in_the_log() -> None:
    at = node()
    (record,) = ask(at, mint(b"user:1", b"a long value"))
    assert isinstance(record, Persist)
    assert ask(at, Range(b"user:", b"", 9)) == []
    assert reply_of(ask(at, Range(b"other:", b"", 9))) == Ranged([], [], True, [])
    _, page = answers(at.on_appended(record.position))
    assert (page.keys, page.last) == ([b"user:1"], True)
    assert has_value(page.states[0], 0) and b"a long value" not in page.states[0]


def test_page_is_bounded_in_bytes_but_has_at_least_one_key(monkeypatch: pytest.MonkeyPatch) -> None:
    at = node()
    at.replica.maps[0].update(dict.fromkeys((b"a", b"b", b"c"), STATE))
    for size, keys in ((250, [b"a", b"b"]), (1, [b"a"]), (300, [b"a", b"b", b"c"])):
        monkeypatch.setattr(ranges, "PAGE_BYTES", size)
        page = reply_of(ask(at, Range(b"", b"", 9)))
        assert (page.keys, page.last) == (keys, len(keys) == 3)


def test_range_request_is_refused_unless_sender_and_node_agree_on_the_whole_ring() -> None:
    at = node()
    assert code_of(ask(at, Range(b"", b"", 9), epoch=bytes(8))) == Code.OTHER_EPOCH
    assert reply_of(ask(at, Range(b"", b"", 9), epoch=at._ring.epoch)).last


def test_range_reply_lists_the_partitions_that_may_have_lost_writes() -> None:
    at = node()
    at.replica.doubted = frozenset({0, 1})
    assert reply_of(ask(at, Range(b"", b"", 9))).doubted == sorted(at.replica.owned)


class Counted(dict[bytes, bytes]):
    """A dict that counts how many of its keys are scanned."""

    seen = 0

    def __iter__(self) -> Iterator[bytes]:
        for key in super().__iter__():
            Counted.seen += 1
            yield key


def holding(kind: Any, partitions: int, count: int) -> Node:
    """Return a node with `count` three-digit keys that have not been sorted yet."""
    at = node()
    at.replica.maps[:] = [kind() for _ in range(partitions)]
    for number in range(count):
        at.replica.maps[number % partitions][b"%03d" % number] = STATE
    at.replica.key_index = key_index.KeyIndex(at.replica.maps)
    at._ranges = RangeQueries(at.replica)
    return at


def woken(at: Node, now_ms: int) -> Iterator[list[Any]]:
    """Wake the node as often as it requests, and yield the effects of each wake-up."""
    while out := at.on_wake(now_ms):
        yield out
        now_ms += max([effect.after_ms for effect in out if isinstance(effect, Wake)], default=0)


def test_concurrent_and_later_range_requests_share_a_single_sort_of_the_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Concurrent and later requests all reuse the result of a single sort."""
    monkeypatch.setattr(key_index, "KEYS_PER_SLICE", 20)
    at = holding(Counted, 20, 400)
    Counted.seen = 0
    prefixes = [b"%02d" % number for number in range(10)]
    for prefix in prefixes:
        assert answers(ask(at, Range(prefix, b"", 9))) == []
    pages = [page for out in woken(at, NOW + 9) for page in answers(out)]
    assert [page.keys[0] for page in pages] == [prefix + b"0" for prefix in prefixes]
    assert Counted.seen == 400
    assert reply_of(ask(at, Range(b"3", b"", 9))).keys[0] == b"300"
    assert Counted.seen == 400


@native
def test_second_range_request_does_not_restart_the_build_of_the_sorted_key_index(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(key_index, "KEYS_PER_SLICE", 40)
    at = holding(new_map, 20, 400)
    left = [400]
    ask(at, Range(b"00", b"", 9))
    for out in woken(at, NOW + 9):
        maps: Any = at.replica.maps
        left.append(sum(of.arrange(0) for of in maps))
        assert bool(answers(out)) == (left[-1] == 0)
        if left[-1]:
            assert answers(ask(at, Range(b"01", b"", 9))) == []
    assert left == sorted(left, reverse=True) and len(left) > 5


@pytest.mark.parametrize("kind", [dict, new_map])
@pytest.mark.parametrize("prefix", [b"", b"0", b"01", b"x"])
def test_node_builds_its_sorted_key_index_in_small_steps_when_the_first_range_query_arrives(
    monkeypatch: pytest.MonkeyPatch, kind: Any, prefix: bytes
) -> None:
    monkeypatch.setattr(key_index, "KEYS_PER_SLICE", 1)
    at = holding(kind, 9, 900)
    wanted = [key for n in range(900) if (key := b"%03d" % n).startswith(prefix)]
    assert ask(at, Range(prefix, b"", 700)) == [Wake(0)]
    assert ask(at, Range(prefix, b"500", 9)) == []
    outs = list(woken(at, NOW + 9))
    assert len(outs) >= 5
    first, second = [page for out in outs for page in answers(out)]
    assert (first.keys, first.last) == (wanted[:700], len(wanted) < 700)
    assert second.keys == [key for key in wanted if key > b"500"][:9]
    assert answers(ask(at, Range(prefix, b"500", 9))) == [second]


def test_range_query_includes_writes_made_while_it_waited_for_the_key_index_to_be_built(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The page also lists the partitions that are doubted at that time."""
    monkeypatch.setattr(key_index, "KEYS_PER_SLICE", 1)
    at = holding(dict, 2, 6)
    ask(at, Range(b"", b"", 9))
    del at.replica.maps[0][b"002"]
    at.replica.maps[0][b"new"] = STATE
    at.replica.key_index.on_changed([0, 0], [b"002", b"new"])
    at.replica.doubted = frozenset({0})
    (page,) = [page for out in woken(at, NOW + 9) for page in answers(out)]
    assert page.keys == [b"000", b"001", b"003", b"004", b"005", b"new"]
    assert page.doubted == [0]


def test_throttled_index_build_for_a_prefix_query_ignores_early_wakeups(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(key_index, "KEYS_PER_SLICE", 1)
    at = holding(dict, 9, 9)._ranges
    assert at.on_request("caller", Range(b"", b"", 9), NOW) == [Wake(0)]
    assert [at.on_wake(NOW) for _ in range(3)] == [[Wake(0)]] * 3
    (rest,) = at.on_tick(NOW + 1)
    assert [at.on_wake(NOW + 1) for _ in range(3)] == [()] * 3
    assert at.on_wake(NOW + 1 + rest.after_ms) == [Wake(0)]


def test_node_that_gives_partitions_away_refuses_waiting_range_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It may have deleted the keys already, and would count as an owner that has none."""
    monkeypatch.setattr(key_index, "KEYS_PER_SLICE", 1)
    at = node()
    for of in at.replica.maps:
        of.update({b"a": STATE, b"b": STATE})
    assert ask(at, Range(b"", b"", 9), epoch=at._ring.epoch) == [Wake(0)]
    at.on_placement(placement(Ring(2, 1, at._ring.members, (B, B)), SETTINGS))
    assert code_of(at.on_wake(NOW + 9)) == Code.OTHER_EPOCH


@pytest.mark.parametrize("kind", [dict, new_map])
def test_linearizable_keys_are_listed_with_their_versions(
    kind: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ranges, "MAX_KEYS", 2)
    exact, replica = owner(), node().replica
    exact.registers.maps[0], before = kind(), exact.registers.maps[0]
    exact.registers.maps[0].update(before)
    replica.owned = frozenset({0})
    at = RangeQueries(replica)
    at.begin_exact(exact)
    rows = [(0, b"a", HELD), (0, b"b", DELETED), (0, b"c", HELD)]
    record = exact.registers.put(rows)
    assert at.on_request("caller", Range(b"", b"", 9, exact=True), NOW) == []
    (reply,) = exact.on_synced(record.position)
    page: Any = reply.message  # type: ignore[union-attr]
    assert (page.keys, page.last, page.doubted) == ([b"a", b"b"], False, [])
    assert [summary_from(mark).version for mark in page.states] == [7, 0]
    exact.on_synced(exact.registers.put([(0, b"d", HELD), (0, b"c", None)]).position)
    (reply,) = at.on_request("caller", Range(b"", b"a", 9, exact=True), NOW)
    assert reply.message.keys == [b"b", b"d"]
    exact.registers.put([(0, b"d", None), (0, b"e", HELD)])
    exact.on_failed(True)
    assert exact.registers.promise((0, b"f"), HELD)
    (reply,) = at.on_request("caller", Range(b"", b"b", 9, exact=True), NOW)
    assert reply.message.keys == [b"d", b"f"]


def test_enabling_linearizable_keys_does_not_drop_a_pending_range_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(key_index, "KEYS_PER_SLICE", 1)
    at = node()
    for of in at.replica.maps:
        of.update({b"a": STATE, b"b": STATE})
    assert ask(at, Range(b"", b"", 9)) == [Wake(0)]
    at.begin_exact(owner())
    assert reply_of(at.on_wake(NOW + 9)).keys == [b"a", b"a", b"b", b"b"]


def test_node_that_has_not_started_paxos_flags_its_list_of_linearizable_keys_as_incomplete() -> (
    None
):
    at = node()
    page = reply_of(ask(at, Range(b"", b"", 9, exact=True)))
    assert page.keys == [] and page.doubted == sorted(at.replica.owned)
