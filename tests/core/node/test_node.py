"""Tests of the node state machine: request deadlines, and answers that wait for the log."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.exact.ballots import initial_acceptor_ids
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.membership.membership import Slot, View
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.messages.effects import (
    ExchangeViews,
    Fsync,
    Persist,
    Renew,
    SendReply,
    SendToPeer,
)
from dynamo_ray.core.messages.epochs import ANY_EPOCH
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Merge, Merged, Minted, Refused
from dynamo_ray.core.messages.paxos import RecoveredRegisters, RecoverRegisters
from dynamo_ray.core.messages.repair import Copied, Copy
from dynamo_ray.core.node import unlogged
from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.node.node import VIEW_NOT_SAVED, Node
from dynamo_ray.core.replica.fast_path import FastResults
from dynamo_ray.core.replica.pages import COPY_KEYS
from dynamo_ray.core.settings import Durability, Settings
from tests.core.histories import dot, incarnation, placement, read_of, shown, state, version
from tests.core.node.nodes import (
    HELD,
    LATER,
    NOW,
    WALL,
    A,
    B,
    answers,
    ask,
    code_of,
    new_keys,
    node,
)
from tests.core.replica.replicas import FOREIGN, OWNED, merge_of, mint

FETCH = Fetch([b"k"], [OWNED])


# Deadlines.


@pytest.mark.parametrize("message", [mint(b"k", b"v"), merge_of(b"k", HELD), FETCH])
def test_expired_request_is_refused_and_changes_nothing(message: Any) -> None:
    at = node()
    assert code_of(ask(at, message, expires_ms=NOW - 1)) == Code.EXPIRED
    assert at.replica.maps == [{}, {}]
    assert len(ask(at, message, expires_ms=NOW)) > 0


@pytest.mark.parametrize("expires_ms", [0, NOW + 12_001])
def test_put_is_refused_if_its_deadline_is_missing_or_too_far_ahead(expires_ms: int) -> None:
    at = node()
    assert code_of(ask(at, mint(b"k", b"v"), expires_ms)) == Code.EXPIRED
    assert at.replica.maps == [{}, {}]
    assert ask(at, merge_of(b"k", HELD), expires_ms)  # a late merge is harmless


def test_message_that_is_not_a_request_is_refused() -> None:
    assert code_of(ask(node(), Merged())) == Code.BAD_REQUEST
    assert code_of(ask(node(), "nonsense")) == Code.BAD_REQUEST


# Durability levels.


@pytest.mark.parametrize("level", Durability)
def test_write_is_acknowledged_after_apply_append_or_fsync_as_its_durability_requires(
    level: Durability,
) -> None:
    at = node(level.name)
    steps = {
        "change": ask(at, mint(b"k", b"v")),
        "append": at.on_appended(1),
        "fsync": at.on_synced(1),
    }
    assert [step for step, out in steps.items() if answers(out)] == [level.answers_after]


def test_write_is_acknowledged_between_log_append_and_fsync_if_durability_is_set_to_written() -> (
    None
):
    at = node("written")
    assert [type(effect) for effect in ask(at, mint(b"k", b"v"))] == [Persist]
    assert [type(effect) for effect in at.on_appended(1)] == [SendReply]
    assert at.on_synced(1) == []


def test_write_with_synced_durability_is_acknowledged_only_after_the_fsync() -> None:
    at = node("synced")
    ask(at, mint(b"k", b"v"))
    assert at.on_appended(1) == [Fsync()]
    assert [type(effect) for effect in at.on_synced(1)] == [SendReply]


READ = FastResults(b"read ", [(1, 5, [b"l"])], b"", [], None)


def mixed(key: bytes = b"k") -> FastResults:
    """Return fast-path results with one read and one write of a new key."""
    changes = new_keys(OWNED, {key: HELD})
    return FastResults(b"read ", [(1, 5, [b"other"])], b"written", [3], changes)


@pytest.mark.parametrize("durability", ["memory", "written"])
def test_fast_path_write_has_the_same_result_whether_it_is_logged_at_once_or_queued(
    durability: str,
) -> None:
    first, ahead = node(durability), node(durability)
    for key in (b"k", b"l"):
        out = FastPathHooks(first).on_batch("co", mixed(key))
        record = next(effect for effect in out if isinstance(effect, Persist))
        out += first.on_appended(record.position)
        assert sorted(one.frames for one in answers(out)) == [b"read ", b"written"]
        assert FastPathHooks(ahead).log_record(mixed(key)) == record
        assert FastPathHooks(ahead).on_logged(mixed(key), record) == b"read written"
        for queue in (first.replica.queue, ahead.replica.queue):
            assert queue.pending_at([key]) == 0
            assert (queue.held, queue.last) == (record.position * len(key + HELD), record.position)
    assert ask(first, mint(b"m", b"v")) == ask(ahead, mint(b"m", b"v"))
    assert first.on_append_failed() == ahead.on_append_failed()


@pytest.mark.parametrize("durability", ["written", "synced"])
def test_read_served_by_native_code_is_answered_only_after_earlier_writes_are_logged(
    durability: str,
) -> None:
    at = node(durability)
    assert FastPathHooks(at).ready_replies(READ) == b"read "
    assert FastPathHooks(at).ready_replies(mixed()) == b"", "the results also include a write"
    ask(at, mint(b"l", b"v"))
    assert (
        FastPathHooks(at).ready_replies(READ) == b""
        and answers(FastPathHooks(at).on_batch("co", READ)) == []
    )
    at.on_appended(1)
    at.on_synced(1)
    assert FastPathHooks(at).ready_replies(READ) == b"read "


def test_fast_path_appends_directly_to_the_log_only_if_no_earlier_write_is_pending() -> None:
    assert FastPathHooks(node("synced")).log_record(mixed()) is None
    assert FastPathHooks(node()).log_record(READ) is None
    for at in (node("written"), node("memory")):
        ask(at, mint(b"l", b"v"))
        assert FastPathHooks(at).log_record(mixed()) is None, (
            "an earlier record is not appended yet"
        )
        at.on_appended(1)
        assert FastPathHooks(at).log_record(mixed()) is not None
        ask(at, merge_of(b"m", HELD, durable=True))
        at.on_appended(2)
        assert FastPathHooks(at).log_record(mixed()) is None, "an answer waits for the fsync"
        at.on_synced(2)
        assert FastPathHooks(at).log_record(mixed()) is not None
        at.replica.hints.add(B, b"k", OWNED, 10)
        assert FastPathHooks(at).log_record(mixed()) is not None, "a stand-in keeps the fast path"


@pytest.mark.parametrize(
    ("is_quiet", "ask_it"),
    [
        (True, lambda at: None),
        (False, lambda at: ask(at, mint(b"k", b"v"), epoch=at._ring.epoch_of(OWNED))),
        (True, lambda at: ask(at, merge_of(b"k", HELD))),
        (False, lambda at: FastPathHooks(at).on_batch("co", mixed())),
        (
            False,
            lambda at: FastPathHooks(at).on_logged(mixed(), FastPathHooks(at).log_record(mixed())),
        ),
        (False, lambda at: FastPathHooks(at).ready_replies(READ)),
    ],
    ids=[
        "nobody",
        "the machine",
        "itself, while it rebuilds",
        "the fast path",
        "the log first",
        "a read at once",
    ],
)
def test_client_traffic_marks_the_node_as_busy_to_throttle_partition_transfers(
    monkeypatch: pytest.MonkeyPatch, is_quiet: bool, ask_it: Callable[[Node], object]
) -> None:
    """This holds whether the fast path or the slow path answers the request."""
    at, quiet_flags = node("written"), list[bool]()
    monkeypatch.setattr(
        at.background.source,
        "on_tick",
        lambda now, away, quiet, spare: quiet_flags.append(quiet) or [],
    )
    at.on_tick(100, 0, frozenset())
    ask_it(at)
    at.on_tick(200, 0, frozenset())
    assert at.background.was_quiet == is_quiet
    at.on_tick(300, 0, frozenset())
    assert quiet_flags == [True, is_quiet, True]


def test_write_with_in_memory_durability_is_acknowledged_before_it_is_logged() -> None:
    at = node("memory")
    out = ask(at, mint(b"k", b"v"))
    assert [type(effect) for effect in out] == [Persist, SendReply]
    assert at.replica.queue.pending_at([b"k"]) == 0


def test_write_with_in_memory_durability_waits_if_the_log_is_far_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The backlog is limited so that a graceful stop can write it to disk in time."""
    monkeypatch.setattr(unlogged, "MAX_BYTES", 1000)
    at = node("memory")
    assert answers(ask(at, mint(b"a", bytes(900))))
    assert not answers(ask(at, mint(b"b", bytes(900))))
    assert answers(ask(at, FETCH)), "reads do not wait"
    assert len(answers(at.on_appended(1))) == 1, "the backlog is below the limit again"
    assert not answers(ask(at, mint(b"c", bytes(900))))
    (answer,) = answers(at.on_append_failed())
    assert isinstance(answer, Minted), "a full disk rolls nothing back at this level"
    assert at.has_unlogged
    (record,) = at.on_stop()
    assert sorted(record.keys) == [b"b", b"c"] and not at.has_unlogged


@pytest.mark.parametrize("durability", ["memory", "written", "synced"])
def test_merge_flagged_durable_is_acknowledged_after_fsync_at_every_durability_level(
    durability: str,
) -> None:
    """The sender deletes its own copy when it gets this answer (rule durable-release)."""
    at = node(durability)
    assert answers(ask(at, merge_of(b"k", HELD, durable=True))) == []
    assert at.on_appended(1) == [Fsync()]
    assert answers(at.on_synced(1)) == [Merged()]


@pytest.mark.parametrize("durability", ["written", "synced"])
def test_fsync_is_requested_at_once_if_no_append_is_pending(durability: str) -> None:
    """No later append would trigger the fsync. Commits and rebuilds depend on this case."""
    at = node(durability)
    ask(at, merge_of(b"k", HELD))
    at.on_appended(1)
    assert ask(at, Merge([], [], [], durable=True)) == [Fsync()]
    ask(at, merge_of(b"l", HELD))
    waits = ask(at, merge_of(b"l", HELD, durable=True))
    assert waits == [], "its own record must be appended first"
    assert Fsync() in at.on_appended(2)


@pytest.mark.parametrize("durability", ["written", "synced"])
def test_read_waits_until_the_returned_state_is_persisted(durability: str) -> None:
    at = node(durability)
    ask(at, merge_of(b"k", HELD))
    assert ask(at, FETCH) == []
    assert answers(ask(at, Fetch([b"other"], [OWNED]))) == [Fetched([None], True)]
    at.on_appended(1)
    at.on_synced(1)
    assert answers(ask(at, FETCH)) == [Fetched([HELD], True)]


def test_answers_leave_in_the_order_of_the_requests() -> None:
    at = node()
    for key in (b"x", b"y", b"z"):
        at.on_request(key, merge_of(key, HELD), 0, NOW, WALL)
    out = at.on_appended(2)
    assert [effect.to for effect in out if isinstance(effect, SendReply)] == [b"x", b"y"]
    assert [effect.to for effect in at.on_appended(3) if isinstance(effect, SendReply)] == [b"z"]
    assert at.on_appended(2) == []


# Log failures.


def test_node_refuses_a_write_whose_log_append_failed_and_the_requests_queued_behind_it() -> None:
    at = node()
    at.on_request(1, mint(b"k", b"v", put_id=b"1"), LATER, NOW, WALL)
    at.on_request(2, mint(b"k", b"w", put_id=b"2"), LATER, NOW, WALL)
    at.on_request(3, FETCH, LATER, NOW, WALL)
    at.on_appended(1)
    out = at.on_append_failed()
    assert [effect.to for effect in out if isinstance(effect, SendReply)] == [2, 3]
    assert {message.code for message in answers(out)} == {Code.READ_ONLY}
    assert out[-1] == Renew()
    assert list(shown(at.replica.maps[OWNED][b"k"]).values()) == [b"v"]


def test_failed_append_that_may_remain_on_disk_reports_an_unknown_outcome() -> None:
    at = node()
    ask(at, mint(b"k", b"v"))
    assert code_of(at.on_append_failed(cut_back=False)) == Code.UNKNOWN


def test_appended_write_survives_the_failure_of_the_next_append() -> None:
    at = node("synced")
    at.on_request(1, mint(b"k", b"v", put_id=b"1"), LATER, NOW, WALL)
    at.on_appended(1)
    at.on_request(2, mint(b"k", b"w", put_id=b"2"), LATER, NOW, WALL)
    assert [effect.to for effect in at.on_append_failed() if isinstance(effect, SendReply)] == [2]
    assert [effect.to for effect in at.on_synced(1) if isinstance(effect, SendReply)] == [1]
    assert list(shown(at.replica.maps[OWNED][b"k"]).values()) == [b"v"]


def test_node_is_read_only_after_a_failed_log_append_until_it_starts_a_new_incarnation() -> None:
    at = node()
    ask(at, mint(b"k", b"v"))
    at.on_append_failed()
    assert code_of(ask(at, mint(b"k", b"v"))) == Code.READ_ONLY, "callers learn of the disk failure"
    at.on_incarnation(incarnation(2))
    ask(at, mint(b"k", b"v"))
    assert shown(at.replica.maps[OWNED][b"k"]) == {dot("a", 1, run=2): b"v"}


# Hinted handoff.


def test_hint_is_delivered_again_until_its_owner_has_stored_it() -> None:
    at = node()
    ask(at, mint(b"k", b"v", hint_for=B, partition=FOREIGN))
    at.on_appended(1)
    held = at.replica.maps[FOREIGN][b"k"]
    home = SendToPeer(B, Merge([b"k"], [FOREIGN], [held], durable=True), ANY_EPOCH)
    assert at.on_tick(WALL, WALL, frozenset({B})) == []
    assert at.on_tick(WALL, WALL, frozenset()) == [ExchangeViews(B)]
    at.on_peer_view(B, View())
    assert at.on_tick(WALL, WALL, frozenset()) == [home]
    for end in (Refused(Code.NOT_READY), None):
        assert at.on_peer(B, home.message, end) == []
    assert at.on_tick(WALL, WALL, frozenset()) == [home]
    assert at.on_peer(B, home.message, Merged()) == [Persist(2, [FOREIGN], [b"k"], [None], ())]


# In any event order, no request is answered twice and no unlogged state is returned.

_events = st.lists(
    st.sampled_from(["mint", "merge", "fetch", "append", "sync", "fail"]), max_size=30
)


@pytest.mark.extended
@given(_events, st.sampled_from(["written", "synced"]))
def test_every_request_is_answered_once_and_no_reply_contains_unpersisted_data(
    events: list[str], durability: str
) -> None:
    at, asked, answered, logged, synced, runs = node(durability), 0, set(), 0, 0, 1
    safe: set[bytes] = set()

    def take(out: list[Any]) -> None:
        for effect in out:
            if isinstance(effect, SendReply):
                assert effect.to not in answered
                answered.add(effect.to)
                if isinstance(effect.message, Fetched | Minted):
                    for held in effect.message.states:
                        assert held is None or held in safe, "returned before it was persisted"

    records: list[Persist] = []
    for event in events:
        out: list[Any] = []
        if event in ("mint", "merge", "fetch"):
            asked += 1
            name = b"%d" % asked
            held = state(version(dot("b", asked), name), also_seen=[dot("b", 1)])
            context = read_of(at.replica.maps[OWNED].get(b"k"))
            messages = {"mint": mint(b"k", name, context, name), "merge": merge_of(b"k", held)}
            out = at.on_request(asked, messages.get(event, FETCH), LATER, NOW, WALL)
            records += [effect for effect in out if isinstance(effect, Persist)]
        elif event == "append" and logged < len(records):
            logged += 1
            if durability == "written":
                safe.update(s for s in records[logged - 1].states if s)
            out = at.on_appended(records[logged - 1].position)
        elif event == "sync" and logged:
            synced = logged
            safe.update(s for record in records[:synced] for s in record.states if s)
            out = at.on_synced(records[synced - 1].position)
        elif event == "fail" and logged < len(records):
            del records[logged:]
            out = at.on_append_failed()
            runs += 1
            at.on_incarnation(incarnation(runs))
        take(out)
    if records:
        safe.update(s for record in records for s in record.states if s)
        take(at.on_appended(records[-1].position))
        take(at.on_synced(records[-1].position))
    assert answered == set(range(1, asked + 1))


# Pages of a partition, read by a node that rebuilds its copy.


def copy_of(at: Node, after: bytes = b"") -> list[Any]:
    return ask(at, Copy(OWNED, after), 0)


def test_node_sends_a_copy_of_a_partition_only_after_the_keys_in_it_are_logged() -> None:
    at = node()
    (record,) = ask(at, merge_of(b"k", HELD))
    assert copy_of(at) == []
    out = at.on_appended(record.position)
    assert answers(out) == [Merged(), Copied([b"k"], [HELD], COPY_KEYS, True)]


def test_partition_copy_request_with_a_different_ring_version_is_refused() -> None:
    """A node that has given the partition away no longer has all that it acknowledged."""
    at, asked = node(), Copy(OWNED, b"")
    mine = at.on_request("co", asked, 0, NOW, WALL, at._ring.epoch_of(OWNED))
    assert answers(mine) == [Copied([], [], COPY_KEYS, True)]
    (other,) = answers(at.on_request("co", asked, 0, NOW, WALL, b"another epoch"))
    assert isinstance(other, Refused) and other.code == Code.OTHER_EPOCH


def test_partition_is_copied_page_by_page_in_key_order() -> None:
    at = node("memory")
    keys = [b"%04d" % i for i in range(COPY_KEYS + 1)]
    at.replica.maps[OWNED].update(dict.fromkeys(reversed(keys), HELD))
    (first,) = answers(copy_of(at))
    assert (list(first.keys), first.size) == (keys[:-1], COPY_KEYS)
    (last,) = answers(copy_of(at, first.keys[-1]))
    assert list(last.keys) == keys[-1:] and last.size > 1


def test_partition_copy_reply_stops_at_the_byte_limit_and_says_that_more_keys_remain() -> None:
    at = node("memory")
    most = Settings().limits.batch_bytes
    large = state(version(dot("b", 1), b"v" * (most // 2 + 1)))
    at.replica.maps[OWNED].update(dict.fromkeys((b"a", b"b"), large))
    (page,) = answers(copy_of(at))
    assert (list(page.keys), page.size) == ([b"a"], 1)


def test_copy_of_a_partition_that_may_have_lost_data_is_flagged_incomplete() -> None:
    at = node("memory")
    assert answers(copy_of(at))[0].complete
    (foreign,) = answers(ask(at, Copy(FOREIGN, b""), 0))
    assert foreign.complete  # no acknowledged write is missing
    at.replica.doubted = frozenset({OWNED})
    assert not answers(copy_of(at))[0].complete


def test_hint_is_cleared_only_by_the_ack_of_its_handoff_and_not_of_another_write_to_the_key() -> (
    None
):
    """A ring change or the end of a transfer can leave an unrelated merge in flight."""
    at = node("memory")
    ask(at, merge_of(b"k", HELD, hint_for=B, partition=FOREIGN))
    (delivery,) = [out for out in at.on_tick(NOW, WALL, frozenset()) if isinstance(out, SendToPeer)]
    for reply in (Merged(), None):
        assert at.on_peer(B, Merge([b"k"], [FOREIGN], [HELD]), reply) == []
    assert at.replica.hints.of(b"k") == B and delivery.message.durable
    at.on_peer(B, delivery.message, Merged())
    assert not at.replica.hints.of(b"k")


def test_node_saves_its_membership_view_before_it_sends_paxos_state_to_a_recovering_peer() -> None:
    at, settings = node(), Settings(partitions=2)
    known = placement(Ring(2, 1, (Member(A, "a"), Member(B, "b")), (A, B)), settings)
    at.begin_exact(ExactOwner(A, settings, known, [{}, {}]))
    request = RecoverRegisters(OWNED, initial_acceptor_ids(1), b"", accepts_loss=True)
    for generation in 1, 2:
        before, known = known, known.learn(View(slots={FOREIGN: Slot(generation, B)}))
        at.on_placement(known)
        at.on_view_saved(before.view)
        assert answers(ask(at, request)) == [VIEW_NOT_SAVED]
        at.on_view_saved(known.view)
        assert list(map(type, answers(ask(at, request)))) == [RecoveredRegisters]
