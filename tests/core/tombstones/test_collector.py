"""Tests of the reaper, which removes tombstones once all nodes confirm (rule joint-removal)."""

from typing import Any

import pytest

from dynamo_ray.core.anti_entropy.initiator import AntiEntropy
from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.messages.effects import Fsync, Persist, SendReply, SendToPeer, Wake
from dynamo_ray.core.messages.messages import Code, Merge, Merged, Refused
from dynamo_ray.core.messages.repair import Confirm, Confirmed, Reap
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.pace import RateLimiter
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.core.tombstones import collector as reaping
from dynamo_ray.core.tombstones import scanner
from dynamo_ray.core.tombstones.backed_up import NO_BACKUP, BackedUp
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.garbage import Fate, fate_of
from dynamo_ray.core.versions.self_contained import SELF_CONTAINED
from dynamo_ray.core.versions.version import Kind, decode, digest
from tests.core.histories import dot, incarnation, node_id, placement, state, version, writer

A, B, C, D = map(node_id, "abcd")
RING = Ring(1, 3, tuple(Member(n, n.decode()[:1]) for n in (A, B, C, D)), (A, B, C))
TIMES = Times(timeout_s=0.5, timeout_max_s=1.0, linger_s=1.0, purge_s=3600.0, grace_s=100.0)
SETTINGS = Settings(partitions=1, durability="written", times=TIMES)
MESSAGE_MS = 4_000
GRACE_MS, HOUR_MS = 100_000, 3_600_000
GONE = version(dot("a", 2), None)._replace(wall_ms=1_000)
TOMBSTONE = state(GONE)
LATE = 1_000 + GRACE_MS
NOBODY: frozenset[bytes] = frozenset()
DROP_MS = 15_000
STEP_BYTES = scanner.STEP_COST * scanner.BYTES_PER_COST


@pytest.fixture(autouse=True)
def scan_at_every_tick(monkeypatch):
    monkeypatch.setattr(scanner, "SCAN_S", 1e-3)
    monkeypatch.setattr(scanner, "CLOCK_SCAN_S", 1e-3)
    monkeypatch.setattr(scanner, "MAX_HASTE", 1)
    monkeypatch.setattr(reaping, "FILL_MS", 0)
    monkeypatch.setattr(reaping, "KEYS_PER_NODE", 0)


def tick(at, now_ms, wall_ms, unreachable=NOBODY):
    at.background.reaper.on_time(wall_ms, wall_ms, unreachable)
    return at.on_tick(now_ms, wall_ms, unreachable)


def node(me: bytes = A, **held: bytes) -> Node:
    """Return a node that holds the given keys and states, all of them fsynced.

    It knows nothing of backups, so it keeps each tombstone for `grace_s`.
    """
    maps = [{key.encode(): value for key, value in held.items()}]
    owned = frozenset({0}) if me in RING.owners(0) else frozenset[int]()
    result = Node(Replica(me, SETTINGS, maps, owned), SETTINGS, placement(RING, SETTINGS))
    alone = Ring(1, 1, (Member(me, "me"),), (me,))
    no_rounds = RepairSchedule(me, alone, TIMES.repair_s)
    result.background.sync = AntiEntropy(result.replica, no_rounds, RateLimiter(1, 1.0))
    result.on_incarnation(incarnation(1))
    return result


def questions(out: list[Any]) -> dict[bytes, Any]:
    """Return the requests to other nodes among the effects, by target node."""
    return {effect.node: effect.message for effect in out if isinstance(effect, SendToPeer)}


def answered(at: Node, asked: dict[bytes, Any], same: bool = True) -> list[Any]:
    """Answer each confirmation request with `same`, and return the effects of the last answer."""
    out: list[Any] = []
    for other, message in asked.items():
        out = at.on_peer(other, message, Confirmed([same] * len(message.keys)))
    return out


def reaped(at: Node, now_ms: int = 0, wall_ms: int = LATE) -> list[Any]:
    """Confirm both rounds of a reap at all nodes, and return the effects of the last answer."""
    first = questions(tick(at, now_ms, wall_ms, NOBODY))
    assert set(first) == {B, C, D}
    assert answered(at, first) == []
    tick(at, now_ms, wall_ms, NOBODY)
    second = questions(tick(at, now_ms + MESSAGE_MS, wall_ms, NOBODY))
    assert set(second) == {B, C, D}
    return answered(at, second)


def test_tombstone_is_removed_after_all_replicas_have_twice_confirmed_that_they_store_it() -> None:
    at = node(k=TOMBSTONE)
    out = reaped(at)
    reap = Reap([b"k"], [0], [digest(TOMBSTONE)], [None], [])
    assert questions(out) == {B: reap, C: reap}
    assert [e for e in out if isinstance(e, Persist)] == [Persist(1, [0], [b"k"], [None], ())]
    assert at.replica.maps[0] == {}


def test_second_round_of_tombstone_removal_waits_until_messages_in_flight_have_expired() -> None:
    at = node(k=TOMBSTONE)
    answered(at, questions(tick(at, 0, LATE, NOBODY)))
    assert tick(at, 50, LATE, NOBODY) == []  # the wait starts at the tick after the answers
    assert tick(at, 50 + MESSAGE_MS - 1, LATE, NOBODY) == []
    assert questions(tick(at, 50 + MESSAGE_MS, LATE, NOBODY))


def test_reaper_skips_live_keys_and_tombstones_within_grace_time() -> None:
    at = node(k=TOMBSTONE, alive=state(version(dot("a", 1), b"v")))
    assert tick(at, 0, LATE - 1, NOBODY) == []
    asked = questions(tick(at, 1, LATE, NOBODY))
    assert asked[B].keys == asked[C].keys == [b"k"]


def test_only_the_first_owner_of_a_partition_starts_tombstone_removal() -> None:
    for other in (B, C):
        assert tick(node(other, k=TOMBSTONE), 0, LATE, NOBODY) == []
    assert not questions(tick(node(D, k=TOMBSTONE), 0, LATE, NOBODY))


@pytest.mark.parametrize("away", [B, D], ids=["an owner", "any member"])
def test_tombstone_is_not_garbage_collected_while_any_member_is_unreachable(away: bytes) -> None:
    at = node(k=TOMBSTONE)
    assert tick(at, 0, LATE, frozenset({away})) == []
    first = questions(tick(at, 1, LATE, NOBODY))
    tick(at, 2, LATE, frozenset({away}))
    assert answered(at, first) == []
    for now_ms in 3, 3 + MESSAGE_MS:
        assert tick(at, now_ms, LATE, frozenset({away})) == []
    assert set(questions(tick(at, 4 + MESSAGE_MS, LATE, NOBODY))) == {B, C, D}


@pytest.mark.parametrize("end", [Confirmed([False]), Refused(Code.NOT_READY), None])
@pytest.mark.parametrize("who", [B, D])
def test_tombstone_is_kept_if_any_node_refuses_its_removal_or_does_not_answer(
    who: bytes, end: Any
) -> None:
    at = node(k=TOMBSTONE)
    first = questions(tick(at, 0, LATE, NOBODY))
    at.on_peer(who, first[who], end)
    for other in {B, C, D} - {who}:
        assert at.on_peer(other, first[other], Confirmed([True])) == []
    again = questions(tick(at, 1, LATE, NOBODY))
    assert set(again) == {B, C, D} and answered(at, again) == [], "the reap starts over"
    assert at.replica.maps[0] == {b"k": TOMBSTONE}


def test_tombstone_is_kept_if_peers_report_a_different_state_just_before_its_removal() -> None:
    at = node(k=TOMBSTONE)
    answered(at, questions(tick(at, 0, LATE, NOBODY)))
    tick(at, 0, LATE, NOBODY)
    second = questions(tick(at, MESSAGE_MS, LATE, NOBODY))
    assert answered(at, second, same=False) == []
    assert at.replica.maps[0] == {b"k": TOMBSTONE}


def test_late_reply_from_an_aborted_round_of_tombstone_removal_is_ignored() -> None:
    at = node(k=TOMBSTONE)
    first = questions(tick(at, 0, LATE, NOBODY))
    at.on_peer(D, first[D], None)
    second = questions(tick(at, 2, LATE, NOBODY))
    assert first[B] == second[B]
    assert answered(at, first) == []
    tick(at, 3, LATE, NOBODY)
    assert tick(at, 3 + MESSAGE_MS, LATE, NOBODY) == []  # the second request is still open


# Answers to confirmation requests.


def confirm(at: Node, held: bytes, key: bytes = b"k") -> Any:
    tick(at, 0, LATE, frozenset(RING.owners(0)))
    out = at.on_request("a", Confirm([key], [0], [digest(held)], [None]), 0, 0, 0)
    (reply,) = [
        e.message for e in out + at.on_synced(at.replica.queue.last) if isinstance(e, SendReply)
    ]
    return reply.same


def test_replica_agrees_to_purge_a_tombstone_only_if_its_own_copy_is_identical() -> None:
    at = node(B, k=TOMBSTONE)
    assert confirm(at, TOMBSTONE) == [True]
    assert confirm(at, state(GONE, also_seen=[dot("b", 1)])) == [False]
    assert confirm(at, TOMBSTONE, b"other") == [False]
    at.replica.doubted = frozenset({0})
    assert confirm(at, TOMBSTONE) == [False]


def test_owner_with_a_hint_for_the_key_does_not_agree_to_remove_its_tombstone() -> None:
    at = node(B, k=TOMBSTONE)
    at.replica.hints.add(C, b"k", 0, len(TOMBSTONE))
    assert confirm(at, TOMBSTONE) == [False]


def test_non_owner_agrees_to_remove_a_tombstone_only_if_it_lacks_the_key() -> None:
    assert confirm(node(D), TOMBSTONE) == [True]
    at = node(D, k=TOMBSTONE)
    at.replica.hints.add(C, b"k", 0, len(TOMBSTONE))
    assert confirm(at, TOMBSTONE) == [False]


def test_key_is_not_garbage_collected_if_it_changes_while_peers_are_asked_to_agree() -> None:
    """The key changes at the reaping node, while the others still hold the confirmed state."""
    live = version(dot("a", 5), b"v")
    held = state(live, also_seen=[dot("b", 1)])
    at = node(k=held)
    answered(at, questions(tick(at, 0, LATE, NOBODY)))
    tick(at, 0, LATE, NOBODY)
    second = questions(tick(at, MESSAGE_MS, LATE, NOBODY))
    deleted = state(version(dot("a", 6), None), also_seen=[dot("a", 5), dot("b", 1)])
    at.on_request("co", Merge([b"k"], [0], [deleted]), 0, 0, 0)
    reaps = questions(answered(at, second)).values()
    assert [one.writers for one in reaps] == [[writer("b")]] * 2, "only what was confirmed"
    assert at.replica.maps[0] == {b"k": deleted}


def test_tombstone_removal_asks_the_peers_again_if_a_reply_has_the_wrong_length() -> None:
    at = node(k=TOMBSTONE)
    first = questions(tick(at, 0, LATE, NOBODY))
    assert at.on_peer(B, first[B], Confirmed([])) == []
    assert questions(tick(at, 1, LATE, NOBODY))


def test_owner_agrees_to_remove_a_tombstone_only_after_it_has_fsynced_the_tombstone() -> None:
    at = node(B)
    tick(at, 0, LATE, NOBODY)
    at.on_request("co", Merge([b"k"], [0], [TOMBSTONE]), 0, 0, 0)
    request = Confirm([b"k"], [0], [digest(TOMBSTONE)], [None])
    assert at.on_request("a", request, 0, 0, 0) == []
    (reap, fsync) = at.on_appended(1)
    assert reap.to == "co" and fsync == Fsync()
    backups = at.background.reaper.backed_up.encode()
    assert at.on_synced(1) == [SendReply("a", Confirmed([True], backups))]


def test_request_to_remove_a_tombstone_is_ignored_if_the_key_was_written_again() -> None:
    at = node(B, k=TOMBSTONE)
    newer = state(version(dot("b", 1), b"v"), also_seen=[dot("a", 2)])
    at.on_request("co", Merge([b"k"], [0], [newer]), 0, 0, 0)
    reap = Reap([b"k"], [0], [digest(TOMBSTONE)], [None])
    assert at.on_request("a", reap, 0, 0, 0) == [SendReply("a", Merged())]
    assert at.replica.maps[0] == {b"k": newer}


def test_tombstone_removal_is_logged_before_the_reply_and_undone_if_logging_fails() -> None:
    at = node(B, k=TOMBSTONE)
    reap = Reap([b"k"], [0], [digest(TOMBSTONE)], [None])
    assert at.on_request("a", reap, 0, 0, 0) == [Persist(1, [0], [b"k"], [None], ())]
    at.on_append_failed()
    assert at.replica.maps[0] == {b"k": TOMBSTONE}


# Removal of clock entries (rule bounded-clocks) and of expired values (rule dated-versions).


def test_vector_clock_entry_is_pruned_if_its_node_wrote_none_of_the_current_values() -> None:
    live = version(dot("a", 5), b"v")
    held = state(live, also_seen=[dot("b", 1), dot("c", 7)])
    at = node(k=held)
    out = reaped(at)
    reap = Reap([b"k"], [0], [digest(held)], [writer("b") + writer("c")], [0])
    assert questions(out) == {B: reap, C: reap}
    assert at.replica.maps[0] == {b"k": state(live)}


def test_expired_value_is_discarded_without_changing_the_keys_merkle_digest() -> None:
    held = state(
        version(dot("a", 2), b"v" * 100)._replace(expiry_ms=5_000), also_seen=[dot("a", 1)]
    )
    at = node(B, k=held)
    assert tick(at, 0, 5_000 + DROP_MS - 1, NOBODY) == []
    (record,) = tick(at, 1, 5_000 + DROP_MS, NOBODY)
    (purged_state,) = record.states
    assert at.replica.maps[0] == {b"k": purged_state} and len(purged_state) < len(held)
    assert decode(purged_state).versions[0].kind == Kind.PURGED
    assert digest(purged_state) == digest(held)


def test_purge_of_an_expired_hinted_copy_frees_hint_space() -> None:
    held = state(
        version(dot("a", 2), b"v" * 100)._replace(expiry_ms=5_000), also_seen=[dot("a", 1)]
    )
    at = node(D, k=held)
    at.replica.load_hints({b"k": B})
    _, record = tick(at, 0, 5_000 + HOUR_MS, NOBODY)
    assert record.hints == [B] and len(record.states[0]) < len(held)
    limit = SETTINGS.limits.hint_bytes - len(record.states[0])
    assert at.replica.hints.has_room(limit) and not at.replica.hints.has_room(limit + 1)


def test_an_expired_value_is_garbage_collected_like_a_tombstone() -> None:
    held = state(version(dot("a", 2), b"v")._replace(expiry_ms=5_000))
    at = node(k=held)
    tick(at, 0, 5_000 + HOUR_MS, NOBODY)
    at.on_synced(1)
    reaped(at, 1, 5_000 + HOUR_MS + GRACE_MS)
    assert at.replica.maps[0] == {}


def test_expired_values_are_purged_a_few_per_tick() -> None:
    big = b"v" * (STEP_BYTES // 4)
    held = {
        f"k{i}": state(version(dot("a", i + 2), big)._replace(expiry_ms=5_000)) for i in range(20)
    }
    at = node(B, **held)
    shares = []
    for _ in range(20):
        out = tick(at, 0, 5_000 + HOUR_MS, NOBODY)
        shares.append(sum(len(e.keys) for e in out if isinstance(e, Persist)))
    assert sum(shares) == 20 and max(shares) <= 5


def test_expired_values_are_purged_even_if_large_live_values_precede_them_in_the_scan() -> None:
    """Large live values come first in each scan, and must not use up every tick's budget."""
    dots = version(dot("a", 1), b"v" * (STEP_BYTES // 16))._replace(expiry_ms=1 << 50)
    held = {f"a{i:02}": state(dots) for i in range(20)}
    expired = state(version(dot("b", 1), b"v" * 100)._replace(expiry_ms=5_000))
    held |= {f"b{i:02}": expired for i in range(20)}
    at = node(B, **held)
    purged = 0
    for _ in range(6):
        out = tick(at, 0, 5_000 + HOUR_MS, NOBODY)
        purged += sum(len(e.keys) for e in out if isinstance(e, Persist))
    assert purged == 20


def test_tombstones_scattered_among_live_keys_are_batched_into_one_removal_request() -> None:
    alive = state(version(dot("a", 1), b"v"))
    held = {f"k{i}": TOMBSTONE if i % 50 == 0 else alive for i in range(400)}
    at = node(**held)
    asked = [questions(tick(at, now, LATE, NOBODY)) for now in range(50)]
    (request,) = [ask[B] for ask in asked if ask]
    batch = at.background.reaper._round.batch
    assert request and len(batch.keys) == 8


@pytest.mark.extended
def test_scan_continues_between_ticks_only_while_it_finds_garbage() -> None:
    times_ms = iter(range(2, 10**6, 2))
    value = version(dot("a", 1), b"v")._replace(expiry_ms=5_000)
    at = node(B, **{f"k{i}": state(value) for i in range(10_000)})
    assert tick(at, 0, 5_000) == []
    at = node(B, **{f"k{i}": state(value) for i in range(10_000)})
    out = tick(at, 0, 5_000 + DROP_MS)
    while any(isinstance(effect, Wake) for effect in out):
        assert sum(len(one.keys) for one in out if isinstance(one, Persist)) <= 1000
        out = at.on_wake(next(times_ms))
    assert at.replica.maps[0] == {}


def test_tombstone_that_no_backup_needs_goes_once_its_delete_cannot_be_retried() -> None:
    at = node(k=TOMBSTONE)
    at.background.reaper.backed_up.last_ms = NO_BACKUP
    due_ms = GONE.wall_ms + int(TIMES.remember_s * 1000) - MESSAGE_MS
    assert tick(at, 0, due_ms - 1) == []
    reaped(at, 1, due_ms)
    assert at.replica.maps[0] == {}


@pytest.mark.parametrize("value", [None, b"v"], ids=["tombstone", "clock entry"])
def test_backup_that_only_another_node_knows_of_stops_an_early_removal(value) -> None:
    held = state(version(dot("a", 1), value), also_seen=[dot("b", 1)])
    at, theirs = node(k=held), BackedUp()
    at.background.reaper.backed_up.last_ms = NO_BACKUP
    theirs.add([writer("b")], 1_000)
    answered(at, questions(tick(at, 0, LATE // 2)))
    tick(at, 0, LATE // 2)
    second = questions(tick(at, MESSAGE_MS, LATE // 2))
    at.on_peer(D, second.pop(D), Confirmed([True], theirs.encode()))
    assert answered(at, second) == [] and at.replica.maps[0] == {b"k": held}


def test_node_does_not_reuse_a_vector_clock_id_that_was_pruned_from_the_key() -> None:
    """A backup restores key epoch 1, and 2 is removed from the clock. Neither may mint again."""
    live = version(dot("b", 1), b"v")
    held = state(live, also_seen=[dot("a", 1, key_epoch=1), dot("a", 1, key_epoch=2)])
    at = node(k=held)
    # This node began both key epochs.
    assert [at.replica.dots.next_key_epoch()[-1] for _ in range(2)] == [1, 2]
    writers = writer("a", key_epoch=2)
    reap = Reap([b"k"], [0], [digest(held)], [writers])
    at.on_request("a", reap, 0, 0, 0)
    left = at.replica.maps[0][b"k"]
    assert at.replica.dots.next_dot(b"k", left).writer not in (writer("a"), writers)


@pytest.mark.extended
def test_many_tombstones_are_all_removed() -> None:
    count = 3 * reaping.BATCH_KEYS[0] + 7
    at = node(**{f"k{i}": state(GONE._replace(dot=dot("a", i + 1))) for i in range(count)})
    now = 0
    while at.replica.maps[0]:
        now += 500
        assert now < 100_000
        at.on_appended(at.replica.queue.last)
        at.on_synced(at.replica.queue.last)
        for other, message in questions(tick(at, now, LATE, NOBODY)).items():
            reply = Confirmed([True] * len(message.keys))
            for owner, reap in questions(at.on_peer(other, message, reply)).items():
                at.on_peer(owner, reap, Merged())


def test_second_confirmation_does_not_wait_behind_a_long_queue_of_first_ones(monkeypatch) -> None:
    monkeypatch.setattr(reaping, "BATCH_KEYS", range(1, 2))
    at = node(**dict.fromkeys("abcd", TOMBSTONE))
    first = questions(tick(at, 0, LATE))
    answered(at, first)
    answered(at, questions(tick(at, 1, LATE)))
    assert questions(tick(at, 1 + MESSAGE_MS, LATE))[B].keys == first[B].keys


@pytest.mark.parametrize("obstacle", ["", "doubted", "hint"])
def test_owner_confirms_a_block_only_for_whole_partitions_and_delivered_keys(obstacle) -> None:
    at = node(B, k=TOMBSTONE)
    at.replica.doubted = frozenset({0} if obstacle == "doubted" else ())
    if obstacle == "hint":
        at.replica.hints.add(C, b"k", 0, len(TOMBSTONE))
    [reply] = at.on_request("to", Confirm([b"k"], [0], [digest(TOMBSTONE)], [None]), 0, 0, 0)
    assert reply.message.same == [not obstacle]


def test_wakes_for_other_work_do_not_multiply_the_timers_of_a_scan(monkeypatch) -> None:
    monkeypatch.setattr(scanner, "STEP_COST", 1)
    at = node(**{str(number): TOMBSTONE for number in range(10 * scanner.DICT_SLICE)})
    tick(at, 0, LATE)
    assert [len(at.background.sweeper.on_wake(now_ms)) for now_ms in (0, 0, 2, 2, 2)] == [
        0,
        0,
        1,
        0,
        0,
    ]


@pytest.mark.parametrize("timeout_max_s", [10, 120])
def test_marker_outlasts_the_last_duplicate_that_an_update_can_make(timeout_max_s):
    # The manual: `update` resends its write up to four times, each within the longest time-out.
    expiry_ms, settings = 10**6, Settings(partitions=1, times=Times(timeout_max_s=timeout_max_s))
    deleted = state(version(dot("a", 1), None)._replace(expiry_ms=expiry_ms))
    marked = with_mark(
        deleted.replace(writer("a"), writer("a")[:-8] + SELF_CONTAINED.to_bytes(8, "big")),
        mark_of(bytes(16), b"i" * 16),
    )
    reaper = reaping.Reaper(Replica(A, settings, [{}], frozenset({0})), RING, settings)

    def is_dropped_at(wall_ms):
        reaper.on_time(wall_ms, wall_ms, NOBODY)
        return fate_of(marked, reaper.due) == Fate.DROPPABLE

    duplicate_expires_ms = expiry_ms + 5 * timeout_max_s * 1000
    assert not is_dropped_at(duplicate_expires_ms) and is_dropped_at(duplicate_expires_ms + 30_000)


# Nodes that do not own a partition.


def round_with(at: Node, stand_in: Node, now_ms: int) -> list[list[bytes]]:
    """Run a round in which the owners agree. Return the keys of each request to `stand_in`."""
    asked, got = questions(tick(at, now_ms, LATE)), []
    request = asked.pop(D)
    answered(at, asked)
    while request:
        assert request.needs_bookmarks
        got.append(request.keys)
        [reply] = stand_in.on_request("a", request, 0, 0, 0)
        request = questions(at.on_peer(D, request, reply.message)).get(D)
    tick(at, now_ms, LATE)
    return got


@pytest.mark.parametrize("with_copy", [0, 1], ids=["first round", "second round"])
def test_stand_in_gets_the_keys_only_if_it_holds_some_of_the_partition(with_copy: int) -> None:
    at = node(j=TOMBSTONE, k=TOMBSTONE)
    for number in 0, 1:
        if number == with_copy:
            assert round_with(at, node(D, k=TOMBSTONE), number * MESSAGE_MS) == [[], [b"j", b"k"]]
        else:
            assert round_with(at, node(D), number * MESSAGE_MS) == [[]]
    assert at.replica.maps[0] == {b"k": TOMBSTONE}


def test_answer_without_keys_waits_for_the_fsync_and_has_the_record_of_backups() -> None:
    at = node(D, k=TOMBSTONE)
    at.background.reaper.backed_up.add([writer("b")], 1_000)
    at.finish(scanner.drop(at.replica, 0, [b"k"], 0))
    assert at.on_request("a", Confirm([], [], [], [], unlisted=[0]), 0, 0, 0) == []
    assert at.on_appended(1) == [Fsync()]
    backups = at.background.reaper.backed_up.encode()
    assert at.on_synced(1) == [SendReply("a", Confirmed([], backups))]


def test_owner_without_keys_still_names_its_partition() -> None:
    assert node(B).held_partitions() == [0] and node(D).held_partitions() == []


def test_batches_grow_with_the_number_of_nodes(monkeypatch) -> None:
    monkeypatch.setattr(reaping, "BATCH_KEYS", range(1, 100))
    monkeypatch.setattr(reaping, "KEYS_PER_NODE", 2)
    at = node(**dict.fromkeys("abcdefghij", TOMBSTONE))
    assert len(questions(tick(at, 0, LATE))[B].keys) == 2 * len(RING.members)


def test_owner_gets_only_the_keys_of_its_own_partitions() -> None:
    ring, settings = (
        Ring(2, 3, RING.members, (A, B, C, A, B, D)),
        Settings(partitions=2, times=TIMES),
    )
    replica = Replica(A, settings, [{b"j": TOMBSTONE}, {b"k": TOMBSTONE}], frozenset({0, 1}))
    reaper = reaping.Reaper(replica, ring, settings)
    reaper.on_time(LATE, LATE, NOBODY)
    reaper.add_dead(0, [b"j"])
    reaper.add_dead(1, [b"k"])
    shares = {A: [b"j", b"k"], B: [b"j", b"k"], C: [b"j"], D: [b"k"]}
    for now_ms in 0, MESSAGE_MS:
        sent = {one.node: one.message for one in reaper.on_tick(now_ms)}
        assert {to: one.keys for to, one in sent.items()} == shares
        assert {to: one.unlisted for to, one in sent.items()} == {A: [], B: [], C: [1], D: [0]}
        for to, one in sent.items():
            out = reaper.on_confirmed(to, one, Confirmed([True] * len(one.keys)))
        reaper.on_tick(now_ms)
    assert {one.node: one.message.keys for one in out} == shares


def test_scan_that_finds_nothing_is_cut_into_slices_only_while_there_are_clients() -> None:
    live = state(version(dot("a", 1), b"v"))

    def wakes(is_quiet):
        sweeper = node(**{str(number): live for number in range(2000)}).background.sweeper
        effects, now_ms, count = sweeper.on_tick(0, False, is_quiet), 0, 0
        while effects:
            now_ms, count = now_ms + 10, count + 1
            effects = sweeper.on_wake(now_ms)
        return count

    assert wakes(True) == 0 and 1 < wakes(False) < 10
