"""Tests of giving slots away. The source stays the only owner until the target has all data."""

from dataclasses import replace
from itertools import groupby, pairwise
from typing import Any

import pytest

from dynamo_ray.core.membership.membership import GENERATION_JUMP, Slot, View
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.messages import (
    Code,
    Fetch,
    Fetched,
    Merge,
    Merged,
    Mint,
    Minted,
    Refused,
)
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    CompareLeaves,
    Offer,
    Offered,
    TransferCommitted,
)
from dynamo_ray.core.pace import TRANSFER_SHARE
from dynamo_ray.core.replica.blocks import BLOCK_KEYS
from dynamo_ray.core.transfer.source import (
    MAX_BATCH_SLOTS,
    MAX_CHANGED_KEYS,
    MAX_CLOSED_MS,
    MAX_COMMITTED_MS,
    MAX_LAG_KEYS,
    RETRY_MS,
    SILENCE_MS,
)
from dynamo_ray.core.transfer.target import SESSION_MS
from tests.core.histories import incarnation, read_of
from tests.core.transfers import (
    ALONE,
    MEMBERS,
    SHARED,
    TICK_MS,
    TWO,
    A,
    B,
    C,
    D,
    World,
    keys,
    transfer_request,
    value_of,
)

TO_B = {0: transfer_request(B)}
MANY = keys(3 * BLOCK_KEYS)

COMMITS_OF_A_TRANSFER = 2  # one commits the transfer, and one asks the target to confirm it


def world(count: int = 20, **known: Any) -> World:
    """Return a cluster in which A has `count` keys and a request to move its only slot to B."""
    return World(ALONE, {A: [keys(count)]}, **{"transfer_requests": TO_B, **known})


def closed(world: World) -> World:
    """Run the transfer until A has closed the partition and waits for the answer to its commit."""
    world.slow = {B}
    while "CommitTransfer" not in world.steps:
        world.tick(A)
        assert world.now_ms < RETRY_MS
    assert world.nodes[A].background.source.closed == {0}
    return world


def step_of(world: World) -> str:
    return str(world.nodes[A].background.source.status(repr)["step"])


def code_of(answer: Any) -> int | None:
    return answer.code if isinstance(answer, Refused) else None


# Complete moves.


def test_transfer_gives_the_target_all_keys_and_the_ownership_of_the_partition() -> None:
    at = world(20)
    at.run(10)
    assert at.published == [(A, {0: Slot(1, B)})]
    assert at.disks[B][0] == keys(20)
    assert at.placements[A].ring.slots == (B,)
    at.tell()
    assert at.owners() == {B}
    status = at.nodes[A].background.source.status(bytes.decode)
    assert status["given"] == 1 and status["left"] == 0 and status["keys"] == 20
    assert at.nodes[A].background.source.is_idle and not at.nodes[A].background.source.closed


def test_transfer_of_an_empty_partition_changes_its_owner() -> None:
    at = world(0)
    at.run(10)
    assert at.published == [(A, {0: Slot(1, B)})]


@pytest.mark.extended
def test_transfer_of_a_large_partition_blocks_writes_only_for_its_last_merkle_comparison() -> None:
    """Writes are refused only during the last comparison, not during the bulk of the copy."""
    at = World(ALONE, {A: [dict(MANY)]}, transfer_requests=TO_B)
    seen: list[tuple[int, bool]] = []

    def observe(message: Any) -> None:
        status = at.nodes[A].background.source.status(repr)
        if (
            isinstance(message, Compare | CompareLeaves)
            and (int(status["keys"]), is_closed()) not in seen
        ):
            seen.append((int(status["keys"]), is_closed()))

    def is_closed() -> bool:
        return bool(at.nodes[A].background.source.closed)

    at.on_sent = observe
    at.run()
    assert seen == [(0, False), (len(MANY), False), (len(MANY), True)]
    assert at.disks[B][0] == MANY
    assert at.steps[0] == "Offer" and at.steps.count("CommitTransfer") == COMMITS_OF_A_TRANSFER


def test_transfer_catches_up_on_heavy_concurrent_writes_before_it_blocks_writes() -> None:
    at = world(20)
    compared: list[bool] = []

    def write(message: Any) -> None:
        if isinstance(message, Compare | CompareLeaves):
            compared.append(bool(at.nodes[A].background.source.closed))
        elif isinstance(message, Merge) and len(compared) == 1:
            for number in range(3 * MAX_LAG_KEYS):
                assert isinstance(at.put(A, b"new%d" % number), Minted)

    at.on_sent = write
    at.run()
    assert at.published and compared == [False, False, False, True]
    assert len(at.disks[B][0]) == 20 + 3 * MAX_LAG_KEYS


def questions_of(source: World, others: int, asks: bool) -> dict[bool, list[int]]:
    """Run a transfer with 100 ms per answer. Return its send times while open and while closed."""
    sent: dict[bool, list[int]] = {False: [], True: []}

    def busy(message: Any) -> None:
        sent[bool(source.nodes[A].background.source.closed)].append(source.now_ms)
        source.now_ms += 100

    source.nodes[A].background.source._sources = 1 + others
    source.on_sent = busy
    while not source.published:
        if asks:
            source.ask(A, Fetch([b"k0000"], [0]))
        source.tick()
        assert source.now_ms < 100_000
    return sent


def spans(of: list[int]) -> float:
    return (of[-1] - of[0]) / (len(of) - 1)


@pytest.mark.extended
def test_transfer_is_throttled_for_client_traffic_except_while_it_blocks_writes() -> None:
    """Clients have priority, except that a closed partition blocks their writes and must hurry."""
    at = World(ALONE, {A: [keys(8 * BLOCK_KEYS)]}, transfer_requests=TO_B)
    sent = questions_of(at, others=14, asks=True)
    assert 100 + 14 * 10 < spans(sent[False]) < 15 * 100 / 3, "only a part of a long wait counts"
    assert spans(sent[True]) < 100 + 2 * TICK_MS


@pytest.mark.extended
def test_each_page_of_a_transfer_is_followed_by_the_same_pause() -> None:
    """Pauses must not be rounded to ticks, because bursts of pages would delay clients."""
    at = World(ALONE, {A: [keys(10 * BLOCK_KEYS)]}, transfer_requests=TO_B)
    sent = []

    def busy(message: Any) -> None:
        if isinstance(message, Merge) and not at.nodes[A].background.source.closed:
            sent.append(at.now_ms)
            at.now_ms += 5

    at.nodes[A].background.source._sources = 5
    at.on_sent = busy
    while not at.published:
        at.ask(A, Fetch([b"k0000"], [0]))
        at.tick()
    pauses = {later - earlier for earlier, later in pairwise(sent)}
    assert pauses == {round(5 * 5 / TRANSFER_SHARE)}


@pytest.mark.extended
@pytest.mark.parametrize(("others", "asks"), [(4, False), (0, True)])
def test_transfer_runs_at_full_speed_if_it_is_the_only_one_or_no_clients_are_active(
    others: int, asks: bool
) -> None:
    at = World(ALONE, {A: [keys(8 * BLOCK_KEYS)]}, transfer_requests=TO_B)
    assert spans(questions_of(at, others, asks)[False]) < 100 + 2 * TICK_MS


@pytest.mark.parametrize(
    ("machines", "targets", "down", "duty_cycle"),
    [
        ("abcd", (C, C, C, C), (), 1 / 2),
        ("abcd", (C, C, D, D), (), 1),
        ("abcd", (C, D, C, D), (), 1),
        ("abcd", (C, C, C, D), (), 2 / 3),
        ("abcd", (C, C, A, A), (), 1 / 2),
        ("abcd", (C, D, C, D), (D,), 1 / 2),
        ("abcd", (C, C, C, C), (B,), 1),
        ("abcd", (C, C, C, C), (C,), 1),
        ("abcc", (C, C, D, D), (), 1 / 2),
        ("aacd", (C, C, D, D), (), 1 / 2),
        (("",) * 4, (C, C, D, D), (), 1 / 2),
    ],
)
def test_transfers_that_involve_the_same_machine_share_one_rate_limit(
    machines: str, targets: tuple[bytes, ...], down: tuple[bytes, ...], duty_cycle: float
) -> None:
    members = tuple(replace(one, machine=name) for one, name in zip(MEMBERS, machines, strict=True))
    requests = dict(enumerate(map(transfer_request, targets)))
    at = World(Ring(4, 1, MEMBERS, (A, A, B, B)), {}, transfer_requests=requests)
    source, placement = at.nodes[A].background.source, at.placements[A]
    source.on_tick(0, frozenset())
    source.on_placement(replace(placement, ring=replace(placement.ring, members=members)))
    source.on_tick(TICK_MS, frozenset())
    source.on_tick(2 * TICK_MS, frozenset(down))
    assert source.limiter.share == pytest.approx(duty_cycle)


def test_node_with_transfers_to_two_targets_alternates_between_the_targets() -> None:
    """Otherwise all sources might begin with the same target, each at its full speed."""
    requests = {slot: transfer_request(B if slot < 32 else C) for slot in range(64)}
    at = World(Ring(64, 1, MEMBERS, (A,) * 64), {}, transfer_requests=requests)
    at.run()
    assert 6 <= [one.owner for one in at.published[0][1].values()].count(B) <= 10


def test_ownership_changes_in_a_large_ring_are_announced_in_batches_of_32() -> None:
    requests = {slot: transfer_request(B) for slot in range(50)}
    at = World(Ring(1024, 1, MEMBERS, (A,) * 1024), {}, transfer_requests=requests)
    at.run(10)
    assert [len(slots) for _, slots in at.published] == [32, 18]


@pytest.mark.extended
def test_transfer_is_not_throttled_if_writes_arrive_faster_than_keys_are_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With pauses, too many changes would remain at closing, and the transfer would never end."""
    monkeypatch.setattr("dynamo_ray.core.transfer.source.MAX_CLOSED_MS", 300)
    names = sorted(keys(1000))
    at = World(ALONE, {A: [keys(1000)]}, transfer_requests=TO_B)
    at.nodes[A].background.source._sources = 8

    def busy(message: Any) -> None:
        at.now_ms += 40

    at.on_sent = busy
    written = 0
    while not at.published:
        for _ in range(30):
            written += 1
            key, put_id = names[written % len(names)], written.to_bytes(16, "big")
            context = read_of(at.nodes[A].replica.maps[0].get(key))
            at.ask(A, Mint([key], [0], [b"%d" % written], [context], [put_id], [0], b""))
        at.tick()
        assert at.now_ms < 60_000
    assert at.steps.count("CommitTransfer") == COMMITS_OF_A_TRANSFER, (
        "the partition is closed only once"
    )
    received, left = at.disks[B][0], at.disks[A][0]  # A has started to delete its copy
    assert received.keys() == keys(1000).keys() and received.items() >= left.items()


@pytest.mark.extended
def test_write_acknowledged_during_a_transfer_reaches_the_target() -> None:
    at = World(ALONE, {A: [dict(MANY)]}, transfer_requests=TO_B)
    at.nodes[A].on_rate_limits(1, 100_000)  # so that it takes many ticks
    acknowledged = set()
    for number in range(60):
        at.tick()
        key = b"new%d" % number
        if at.owners() == {A} and isinstance(at.put(A, key), Minted):
            acknowledged.add(key)
    assert len(at.published) == 1 and acknowledged
    assert at.disks[B][0].keys() >= MANY.keys() | acknowledged


def test_key_overwritten_during_a_transfer_is_sent_again() -> None:
    at = world(20)

    def write(message: Any) -> None:
        if isinstance(message, Merge) and at.steps.count("Merge") == 1:
            assert isinstance(at.put(A, b"k0000"), Minted)

    at.on_sent = write
    at.run(10)
    sent = at.disks[B][0]
    assert at.published and sent.keys() == keys(20).keys() and sent[b"k0000"] != value_of(0)
    assert at.steps.count("CommitTransfer") == COMMITS_OF_A_TRANSFER


def test_transfers_to_different_targets_are_published_in_one_ring_change() -> None:
    """One view change for many slots costs the cluster little more than one for a single slot."""
    at = World(
        TWO,
        {A: [keys(5), keys(7, "l")]},
        transfer_requests={0: transfer_request(B), 1: transfer_request(C)},
    )
    copied: list[bytes] = []
    at.on_sent = lambda message: (
        at.nodes[A].background.source.closed or copied.append(at.sent[-1][0])
    )
    at.run()
    assert [node for node, _ in groupby(copied)] == [B, C, B, C], "copied, then confirmed"
    assert at.published == [(A, {0: Slot(1, B), 1: Slot(1, C)})]
    assert at.disks[B][0] == keys(5) and at.disks[C][1] == keys(7, "l")


def many(count: int, held: int = 3) -> World:
    """Return a cluster in which A must give B `count` slots, each of a different partition."""
    ring = Ring(count, 1, MEMBERS, (A,) * count)
    transfer_requests = {slot: transfer_request(B) for slot in range(count)}
    return World(
        ring, {A: [keys(held, f"p{p}-") for p in range(count)]}, transfer_requests=transfer_requests
    )


def test_finished_transfers_are_applied_to_the_ring_in_batches_of_bounded_size() -> None:
    at = many(2 * MAX_BATCH_SLOTS + 1)
    at.run()
    assert [len(slots) for _, slots in at.published] == [MAX_BATCH_SLOTS, MAX_BATCH_SLOTS, 1]
    assert at.disks[B] == [keys(3, f"p{p}-") for p in range(2 * MAX_BATCH_SLOTS + 1)]


def while_another_is_copied() -> World:
    """Return a cluster in which A has copied one slot to B and is stalled copying another to C."""
    at = World(
        TWO,
        {A: [keys(5), keys(5)]},
        transfer_requests={0: transfer_request(B), 1: transfer_request(C)},
    )
    at.stalled = {C}
    at.run(5)
    assert at.steps[-1] == "Merge" and "CommitTransfer" not in at.steps
    return at


def test_partition_accepts_writes_while_its_transfer_waits_for_a_parallel_transfer() -> None:
    at = while_another_is_copied()
    assert not at.nodes[A].background.source.closed and isinstance(at.put(A, b"new"), Minted)
    at.advance(C)
    at.run()
    assert at.published == [(A, {0: Slot(1, B), 1: Slot(1, C)})] and b"new" in at.disks[B][0]


def test_transfer_of_a_write_heavy_partition_commits_without_waiting_for_other_transfers() -> None:
    """Waiting longer would leave more keys to send while the partition is closed."""
    at = while_another_is_copied()
    for number in range(2 * MAX_CHANGED_KEYS):
        at.put(A, b"new%d" % number)
    at.run(3)
    assert at.published == [(A, {0: Slot(1, B)})]
    assert len(at.disks[B][0]) == 5 + 2 * MAX_CHANGED_KEYS


def test_transfer_completes_even_if_the_target_restarts_between_the_copy_and_the_commit() -> None:
    """The target restarts unnoticed while the slot waits, which invalidates the first offer."""
    at = while_another_is_copied()
    at.start(B)
    at.run(SILENCE_MS // TICK_MS)
    at.advance(C)
    at.run(3)
    assert at.published == [(A, {0: Slot(1, B), 1: Slot(1, C)})] and at.disks[B][0] == keys(5)


def test_transfer_completes_even_if_the_target_has_timed_out_its_session() -> None:
    at = while_another_is_copied()
    for _ in range(3):
        at.tick(B, passed_ms=SESSION_MS)
    at.advance(C)
    at.run(3)
    assert at.published == [(A, {0: Slot(1, B), 1: Slot(1, C)})]


def test_ring_update_for_a_finished_transfer_waits_only_a_bounded_time_for_a_slower_transfer() -> (
    None
):
    """One target's slow disk must not keep the other target's partition closed."""
    at = World(
        TWO,
        {A: [keys(5), keys(5)]},
        transfer_requests={0: transfer_request(B), 1: transfer_request(C)},
    )
    at.slow = {C}
    at.tick(A)
    assert at.nodes[A].background.source.closed == {0, 1} and not at.published
    at.tick(A, passed_ms=MAX_COMMITTED_MS)
    assert not at.published
    at.tick(A)
    assert at.published == [(A, {0: Slot(1, B)})] and at.nodes[A].background.source.closed == {1}
    at.advance(C)
    assert at.published[1:] == [(A, {1: Slot(1, C)})]


def test_failed_transfer_does_not_keep_writes_to_other_partitions_blocked() -> None:
    at = World(
        TWO,
        {A: [keys(5), keys(5)]},
        transfer_requests={0: transfer_request(B), 1: transfer_request(C)},
    )
    at.full = {C}
    at.tick(A)
    assert at.published == [] and at.nodes[A].background.source.closed == {0}
    at.tick(A)
    assert at.published == [(A, {0: Slot(1, B)})] and not at.nodes[A].background.source.closed


def test_transfer_keeps_keys_that_only_the_target_has() -> None:
    """The target must have all of the source's keys, but may have others too."""
    at = World(ALONE, {A: [keys(3)], B: [{b"other": value_of(9)}]}, transfer_requests=TO_B)
    at.run(10)
    assert at.published and at.disks[B][0] == {**keys(3), b"other": value_of(9)}
    assert "Fetch" not in at.steps


# A slot is published only after the target has all its data.


def test_new_owner_is_published_only_after_it_has_fsynced_the_partition() -> None:
    at = closed(world())
    assert not at.published and at.owners() == {A}
    assert at.disks[B] == [{}]
    at.advance(B)
    assert at.disks[B] == [keys(20)]
    assert at.published == [(A, {0: Slot(1, B)})]


def test_new_owner_is_published_only_after_it_has_promised_to_keep_the_data() -> None:
    at = world()
    at.full = {B}
    at.run(8)
    assert "CommitTransfer" in at.steps and not at.published
    at.full = set()
    at.run(20)
    assert at.granted[B] == {0: (0, 1)} and at.published


def test_partition_refuses_writes_but_serves_reads_in_the_last_phase_of_its_transfer() -> None:
    at = closed(world())
    assert code_of(at.put(A, b"k")) == Code.NOT_READY
    assert code_of(at.merge(A, b"k", value_of(1))) == Code.NOT_READY
    assert at.held(A) == keys(20)
    assert at.ask(A, Fetch([b"k0000"], [0])) == Fetched([value_of(0)], True)


def test_transfer_blocks_writes_only_to_the_partition_that_moves() -> None:
    at = World(TWO, {A: [keys(5), {}]}, transfer_requests={0: transfer_request(B)})
    closed(at)
    assert isinstance(at.put(A, b"l", partition=1), Minted)


def written_late(at: World) -> World:
    """Write a key during the first comparison, and stall A's log so that the write is pending."""

    def write(message: Any) -> None:
        if isinstance(message, Compare | CompareLeaves) and not at.held(A):
            at.stalled = {A}
            assert at.put(A, b"late") is None

    at.on_sent = write
    at.run(10)
    assert step_of(at) == "closing" and at.steps == ["Offer", "Compare"]
    return at


def test_final_sync_of_a_transfer_waits_until_earlier_writes_are_logged() -> None:
    at = written_late(world(0))
    at.advance(A)
    at.run(3)
    assert b"late" in at.disks[B][0] and at.published


def test_transfer_delivers_the_last_write_of_a_key_that_always_has_an_unlogged_change() -> None:
    at = world()
    at.stalled = {A}
    for number in range(20):
        at.merge(A, b"k0000", value_of(100 + number))
        at.tick()
        if at.nodes[A].background.source.closed:
            break
    assert step_of(at) == "closing" and at.held(B) == keys(20)
    last = at.held(A)[b"k0000"]
    at.advance(A)
    at.run(3)
    assert at.owners() == {B} and at.held(B)[b"k0000"] == last != value_of(0)


def test_source_whose_log_fails_resumes_a_transfer_that_blocked_no_writes() -> None:
    at = world(5)
    at.nodes[A].background.source.limiter._bytes = -(10**12)  # keeps the transfer from copying
    at.run(1)
    at.fail_append(A)
    at.run(3)
    at.nodes[A].on_incarnation(incarnation(99))
    at.nodes[A].background.source.limiter._bytes = 0
    at.run(20)
    assert at.owners() == {B} and at.steps.count("Offer") == 1


def test_source_whose_log_fails_reopens_the_partition_and_transfers_it_later() -> None:
    at = written_late(world(0))
    assert at.nodes[A].background.source.closed
    at.on_sent = lambda message: None
    at.fail_append(A)
    at.run(3)
    assert not at.nodes[A].background.source.closed and not at.published
    at.nodes[A].on_incarnation(incarnation(99))
    at.run(20)
    assert at.owners() == {B}


def test_transfer_is_not_committed_if_the_message_with_its_last_keys_is_lost() -> None:
    at = written_late(world(0))
    at.lost = (Merge,)
    at.advance(A)
    at.run(3)
    assert at.steps[-1] == "Merge" and not at.published and not at.nodes[A].background.source.closed
    at.lost = ()
    at.run(20)
    assert b"late" in at.disks[B][0] and at.published


# Failed moves are retried.


def test_partition_accepts_writes_again_if_its_transfer_commit_is_not_answered() -> None:
    at = closed(world())
    at.tick(A, passed_ms=MAX_CLOSED_MS - 2 * 100)
    assert code_of(at.put(A, b"k")) == Code.NOT_READY
    at.tick(A, passed_ms=3 * 100)
    assert isinstance(at.put(A, b"k"), Minted)
    assert at.owners() == {A} and not at.published


def test_transfer_that_was_too_slow_may_block_writes_twice_as_long_up_to_a_limit() -> None:
    at = closed(world())
    source = at.nodes[A].background.source
    for limit_ms in (3000, 6000, 12_000, 24_000, 24_000):
        at.tick(A, passed_ms=limit_ms - 200)
        assert source.closed
        at.tick(A, passed_ms=300)
        assert not source.closed
        at.tick(A, passed_ms=RETRY_MS)
    at.slow = set()
    at.advance(B)
    assert at.published


def test_copied_slot_does_not_wait_long_for_its_batch() -> None:
    """The target would forget the offer, so that a slow transfer would keep starting over."""
    at = while_another_is_copied()
    at.tick(A, passed_ms=5000)
    assert at.published == [(A, {0: Slot(1, B)})]


def test_late_transfer_confirmation_is_ignored_once_the_source_accepts_writes_again() -> None:
    """The target lacks the writes since the reopening, so publishing would lose them."""
    at = closed(world())
    at.tick(A, passed_ms=MAX_CLOSED_MS + 1)
    assert isinstance(at.put(A, b"new"), Minted)
    at.advance(B)
    assert not at.published
    at.run(30)
    assert at.published and b"new" in at.disks[B][0]


@pytest.mark.parametrize("kind", [Offer, Compare, Merge, CommitTransfer])
def test_partition_transfer_that_loses_a_message_keeps_the_source_writable_and_is_retried(
    kind: type[Any],
) -> None:
    at = world()
    at.lost = (kind, CompareLeaves) if kind is Compare else (kind,)
    at.run(RETRY_MS // 100)
    assert not at.published and not at.nodes[A].background.source.closed
    assert at.steps.count(kind.__name__) == 1, "no immediate retry"
    at.lost = ()
    at.run(30)
    assert at.published and at.disks[B] == [keys(20)]


@pytest.mark.parametrize("kind", [Offered, Merged, TransferCommitted])
def test_lost_answer_during_a_transfer_leaves_exactly_one_owner(kind: type[Any]) -> None:
    at = world()
    at.muted = (kind,)
    at.run(RETRY_MS // 100)
    assert at.owners() == {A} and not at.published and not at.nodes[A].background.source.closed
    assert isinstance(at.put(A, b"since"), Minted)
    at.muted = ()
    at.run(30)
    assert b"since" in at.disks[B][0]
    at.tell()
    assert at.owners() == {B}


def test_transfer_does_not_start_until_its_target_is_reachable() -> None:
    at = world()
    at.away = frozenset({B})
    at.run(20)
    assert at.sent == []
    at.away = frozenset()
    at.run(10)
    assert at.published


def test_writes_are_unblocked_at_once_if_the_transfer_target_is_unreachable() -> None:
    at = closed(world())
    at.away = frozenset({B})
    at.tick(A)
    assert not at.nodes[A].background.source.closed
    assert isinstance(at.put(A, b"k"), Minted)


def test_failed_transfer_is_retried_only_after_the_other_pending_transfers() -> None:
    at = World(
        TWO,
        {A: [keys(5), keys(5)]},
        transfer_requests={0: transfer_request(B), 1: transfer_request(C)},
    )
    at.lost = (Offer,)
    at.tick(A)
    at.lost = ()
    at.run(8)
    assert at.published == [(A, {1: Slot(1, C)})]
    at.run(20)
    assert len(at.published) == 2


def test_new_owner_is_not_published_if_the_disk_of_the_source_is_full() -> None:
    at = world()
    at.full = {A}
    at.run(30)
    assert (
        "CommitTransfer" in at.steps
        and at.owners() == {A}
        and not at.nodes[A].background.source.closed
    )
    at.full = set()
    at.run(30)
    assert at.published == [(A, {0: Slot(1, B)})]


def test_possibly_incomplete_partition_is_not_transferred() -> None:
    """The source may lack acknowledged writes, but the target would count as complete."""
    at = world()
    at.nodes[A].replica.doubted = frozenset({0})
    at.nodes[A].background.rebuild.on_tick = lambda *state: []
    at.run(40)
    assert "CommitTransfer" not in at.steps and not at.published
    at.nodes[A].replica.doubted = frozenset()
    at.run(30)
    assert at.published


def test_restarted_source_does_not_resend_keys_the_target_has() -> None:
    at = closed(world())
    at.start(A)
    assert not at.nodes[A].background.source.closed
    at.advance(B)
    assert not at.published
    sent = at.steps.count("Merge")
    at.run(30)
    assert at.published and at.steps.count("Merge") == sent, "no key is sent twice"


def test_transfer_resends_the_keys_that_its_target_lost_in_a_restart() -> None:
    """An offer token from before the restart is invalid, because copied data may be lost."""
    at = closed(world())
    at.start(B)
    at.slow = set()
    at.run(60)  # the commit was lost in the restart and is never answered
    assert at.disks[B] == [keys(20)]
    assert at.published == [(A, {0: Slot(1, B)})]


# Transfer requests that change during a transfer.


def test_cancelled_transfer_unblocks_writes_to_the_partition() -> None:
    at = closed(world())
    at.learn(A, View(transfer_requests={0: transfer_request(A, stamp=b"2")}))
    assert not at.nodes[A].background.source.closed
    at.advance(B)
    at.run(3)
    assert at.published == [(A, {0: Slot(1, A)})]
    at.tell()
    assert at.owners() == {A}
    at.run(5)
    assert at.disks[B] == [{}], "the receiver deletes its partial copy"


def test_later_transfer_request_for_another_target_wins() -> None:
    at = closed(world())
    at.learn(A, View(transfer_requests={0: transfer_request(C, stamp=b"2")}))
    at.advance(B)
    at.tell()
    at.run(20)
    assert at.published == [(A, {0: Slot(1, C)})] and at.disks[C] == [keys(20)]


def test_transfer_starts_over_if_its_target_changes() -> None:
    at = world()
    at.stalled = {B}
    at.run(5)
    assert step_of(at) == "copying" and at.steps[-1] == "Merge"
    at.learn(A, View(transfer_requests={0: transfer_request(C, stamp=b"2")}))
    at.sent.clear()
    at.advance(B)
    at.run(10)
    assert at.published == [(A, {0: Slot(1, C)})] and at.disks[C] == [keys(20)]
    assert {node for node, _ in at.sent} == {C}


def test_transfer_cannot_change_its_target_once_the_ring_update_has_begun() -> None:
    at = world()
    node = at.nodes[A]
    at.slow = {A}
    at.run(8)
    at.learn(A, View(transfer_requests={0: transfer_request(C, stamp=b"2")}))
    assert node.background.source.closed == {0} and step_of(at) == "publishing"
    at.tick(A, passed_ms=MAX_CLOSED_MS + 1)
    assert node.background.source.closed == {0}
    at.advance(A)
    assert at.published == [(A, {0: Slot(1, B)})] and not node.background.source.closed


def test_transfer_source_with_a_slow_disk_publishes_an_ownership_record_only_once() -> None:
    at = World(ALONE, {A: [keys(3)]}, transfer_requests={0: transfer_request(A)})
    at.slow = {A}
    at.run(5)
    at.advance(A)
    assert at.published == [(A, {0: Slot(1, A)})]


# Inherited slots.


def test_replacement_node_refuses_writes_until_the_other_owners_know_of_it() -> None:
    at = World(SHARED, {B: [keys(3)]})
    at.learn(C, View(removals={A: C}))
    assert at.placements[C].ring.owners(0) == (C, B)
    assert at.nodes[C].background.source.closed == {0}
    at.tick(C)
    assert not at.published and code_of(at.put(C, b"k")) == Code.NOT_READY
    for node in (D, B):
        at.learn(node, at.placements[C].view)
    at.nodes[C].on_peer_view(D, at.placements[D].view)
    at.tick(C)
    assert not at.published, "D knows the replacement, but owner B does not"
    at.nodes[C].on_peer_view(B, View())
    at.tick(C)
    assert not at.published, "B's view lacks the replacement"
    at.nodes[C].on_peer_view(B, at.placements[B].view)
    at.tick(C)
    assert at.published == [(C, {0: Slot(GENERATION_JUMP, C)})]
    at.nodes[C].on_peer_view(B, View(removals={A: C}))
    assert code_of(at.put(C, b"k")) == Code.NOT_READY, "B has not seen the published slot"
    at.tell(B, C)
    at.nodes[C].on_peer_view(B, at.placements[B].view)
    assert not at.nodes[C].background.source.closed and isinstance(at.put(C, b"k"), Minted)


def test_replacement_node_starts_rebuilding_only_once_the_other_owners_know_of_it() -> None:
    """Until then, the other owners may accept writes whose quorum counts the replaced node."""
    at = World(SHARED, {B: [keys(3)]})
    at.learn(C, View(removals={A: C}))
    node = at.nodes[C]
    assert 0 in node.replica.in_doubt and 0 not in node.to_rebuild
    at.tell(B, C)
    node.on_peer_view(B, at.placements[B].view)
    at.tick(C)
    assert at.published and 0 not in node.to_rebuild
    at.tell(B, C)
    node.on_peer_view(B, at.placements[B].view)
    assert 0 in node.to_rebuild


def test_restarted_replacement_node_blocks_writes_only_to_incomplete_partitions() -> None:
    at = World(SHARED, {B: [keys(3)]})
    at.learn(C, View(removals={A: C}, slots={0: Slot(GENERATION_JUMP, C)}))
    at.start(C)
    node = at.nodes[C]
    for doubted in (frozenset({0}), frozenset[int]()):  # as recovery would report it
        node.replica.doubted = doubted
        node.on_placement(at.placements[C])
        assert node.background.source.closed == doubted, "only a doubted partition is closed"


def test_replacement_node_claims_no_partition_until_the_other_owners_learn_of_the_node() -> None:
    at = World(SHARED, {B: [keys(3)]})
    at.learn(C, View(removals={A: C}))
    at.nodes[C].on_peer_view(B, View(removals={A: C}))
    at.learn(C, View(slots={1: Slot(1, D)}))
    assert at.placements[C].ring.owners(0) == (C, D)
    at.tick(C)
    assert not at.published, "the new owner D does not know the replacement"


def test_replacement_node_does_not_hand_off_a_partition_before_it_has_claimed_ownership() -> None:
    at = World(SHARED, {B: [keys(3)]}, transfer_requests={0: transfer_request(D)})
    at.learn(C, View(removals={A: C}))
    for _ in range(5):
        at.tick(C)
    assert "Offer" not in at.steps
    at.tell()
    at.nodes[C].on_peer_view(B, at.placements[B].view)
    at.run(10)
    assert at.published == [(C, {0: Slot(GENERATION_JUMP, C)})], (
        "the transfer request is outdated by then"
    )


def with_target_that_knows_another_ring() -> World:
    at = World(SHARED, {A: [keys(3)]}, transfer_requests={0: transfer_request(C)})
    at.learn(C, View(slots={1: Slot(1, D)}))
    return at


def test_transfer_refused_for_a_ring_mismatch_is_retried_before_the_next_tick() -> None:
    at = with_target_that_knows_another_ring()
    at.tick(A)
    assert at.steps == ["Offer"]
    at.tick(C)
    assert at.steps.count("Offer") == 2


def test_transfer_retries_back_off_while_the_ring_versions_differ(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    at = with_target_that_knows_another_ring()
    monkeypatch.setattr(at, "tell", lambda *nodes: None)
    at.run(10 * RETRY_MS // TICK_MS)
    assert 10 <= at.steps.count("Offer") <= 16


@pytest.mark.extended
@pytest.mark.parametrize(("count", "offers"), [(3, 3), (BLOCK_KEYS + 1, 1)])
def test_transfers_of_small_partitions_open_in_parallel_but_send_data_one_at_a_time(
    count: int, offers: int
) -> None:
    held = [keys(count) if partition < 5 else {} for partition in range(1024)]
    requests = {slot: transfer_request(B) for slot in range(5)}
    at = World(Ring(1024, 1, MEMBERS, (A,) * 1024), {A: held}, transfer_requests=requests)
    at.stalled = {B}
    at.run(2)
    assert (at.steps.count("Offer"), at.steps.count("Merge")) == (offers, 1)
    at.advance(B)
    at.run()
    assert at.disks[B] == held and all(at.owners(slot) == {B} for slot in requests)
