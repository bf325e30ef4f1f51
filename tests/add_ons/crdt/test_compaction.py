"""Exact cases for the names of entries, and for each rule of a compaction."""

import pytest

from dynamo_ray.add_ons.crdt.encoding import decode, encode
from dynamo_ray.add_ons.crdt.logic import compaction, policy
from dynamo_ray.add_ons.crdt.logic.names import reserved_dot
from dynamo_ray.add_ons.crdt.logic.value import Kind
from dynamo_ray.core.versions import version
from dynamo_ray.core.versions.clock import EMPTY, Dot, clock
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.duplicate_puts import mark_of
from dynamo_ray.process import runtime
from tests.add_ons.crdt.model import Call

WRITER, OTHER = b"\x01" * 30, b"\x02" * 30
MARK = mark_of(bytes(16), b"p" * 16)


def compact_at(copies, node):
    """Replace the siblings at `node` by one value, with a change that leaves no entry."""
    copies.run(copies.set.add("scratch"), node)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(policy, "SMALL_BYTES", 1 << 30)
        copies.run(copies.set.discard("scratch"), node)
    assert len(copies.versions(node)) == 1


def writer_at(copies, node):
    return copies.versions(node)[-1].dot.writer


def hidden_at(copies, node):
    return [one for one in copies.versions(node) if one.kind == version.Kind.PURGED]


# ---- one name


@pytest.mark.parametrize(
    ("written", "dot"),
    [
        (clock({WRITER: 1}), Dot(WRITER, 1)),
        (clock({}, [Dot(WRITER, 7)]), Dot(WRITER, 7)),
        (clock({MARK.writer: MARK.counter}, [Dot(WRITER, 7)]), Dot(WRITER, 7)),
        (clock({OTHER: 1}, [Dot(WRITER, 7)]), Dot(OTHER, 1)),
        (clock({MARK.writer: MARK.counter}), None),
        (EMPTY, None),
    ],
    ids=["first dot", "later dot", "with a mark", "minted twice", "mark alone", "empty"],
)
def test_version_id_of_a_put_is_extracted_from_the_vector_clock_that_the_put_returns(written, dot):
    assert reserved_dot(written) == dot


def test_set_add_succeeds_even_if_the_set_is_compacted_between_its_retries(
    copies,
):
    call = Call(copies.set.add("milk"))
    first = call.request
    copies.mint(first, 0, again=True)
    compact_at(copies, 0)
    written, delta = copies.mint(first, 0, again=True)
    assert delta is None and reserved_dot(version.decode_clock(written.context[CLOCK_AT:])) is None
    call.answer(written)
    assert call.request.is_reservation and call.request.put_id != first.put_id
    copies.finish(call, 0)
    assert copies.shows(0) == {"milk"}


@pytest.mark.parametrize("seen", [0, 1], ids=["first version read", "second version read"])
def test_set_item_stays_removed_even_if_its_add_request_was_applied_twice(copies, either_way, seen):
    call = Call(copies.set.add("milk"))
    while call.request is not None:
        put = copies.step(call, 0)
    copies.mint(put, 1, again=True)
    copies.run(copies.set.discard("milk"), seen)
    assert copies.shows(1 - seen) == {"milk"}
    assert copies.shows(0, 1) == set()
    copies.converge()
    assert copies.shows(2) == set()


def test_set_item_is_stored_once_even_if_its_add_is_retried_on_another_node(copies, either_way):
    call = Call(copies.set.add("milk"))
    copies.mint(call.request, 0)
    call.answer(copies.mint(call.request, 1, again=True)[0])
    copies.finish(call, 1)
    copies.converge()
    assert list(copies.value(2).entries()) == ["milk"]


# ---- reservations stay unseen


def test_set_add_is_not_lost_if_the_set_is_compacted_while_it_is_in_progress(copies, either_way):
    call = Call(copies.set.add("milk"))
    copies.step(call, 0)
    compact_at(copies, 0)
    copies.finish(call, 1)
    assert copies.shows(0, 1) == {"milk"}


def test_set_add_is_not_lost_if_it_is_retried_on_a_second_replica_that_then_compacts(
    copies,
):
    call = Call(copies.set.add("milk"))
    reservation = copies.step(call, 0)
    copies.mint(reservation, 1, again=True)
    compact_at(copies, 1)
    copies.copy(0, 1)
    assert len(hidden_at(copies, 1)) == 1
    compact_at(copies, 1)
    copies.finish(call, 2)
    assert copies.shows(1, 2) == {"milk"}


def test_set_add_is_not_lost_if_the_vector_clock_is_pruned_while_it_is_in_progress(
    copies, either_way
):
    copies.run(copies.set.add("eggs"))
    call = Call(copies.set.add("milk"))
    copies.step(call, 0)
    copies.run(copies.set.discard("eggs"))
    for _ in range(2):
        copies.restart(0)
        compact_at(copies, 0)
        copies.prune()
    copies.finish(call, 1)
    copies.converge()
    compact_at(copies, 1)
    assert copies.shows(1) == {"milk"}


def test_compaction_shrinks_the_causal_context_to_one_id_range_per_writer(copies, either_way):
    for item in range(20):
        copies.run(copies.set.add(item))
        copies.run(copies.set.discard(item))
    compact_at(copies, 0)
    (part,) = copies.value(0).parts.values()
    assert len(part.seen) == 1


def test_metadata_left_by_abandoned_set_adds_is_dropped_once_the_vector_clock_is_pruned(
    copies,
):
    for _ in range(10):
        copies.step(Call(copies.set.add("never")), 0)
        compact_at(copies, 0)
    writer = writer_at(copies, 0)
    copies.prune()
    compact_at(copies, 0)
    assert len(copies.value(0).parts[writer].seen) == 10
    copies.restart(0)
    compact_at(copies, 0)
    copies.prune()
    compact_at(copies, 0)
    assert writer not in copies.value(0).parts


# ---- forgetting writers


def test_compaction_keeps_removal_records_while_a_stale_replica_may_exist(copies):
    copies.run(copies.set.add("milk"))
    copies.copy(0, 1)
    compact_at(copies, 1)  # a sibling that the removal does not replace
    copies.run(copies.set.discard("milk"))
    for _ in range(3):
        copies.restart(0)
        compact_at(copies, 0)
    assert copies.shows(0, 1) == set()


def pruned_with_an_item(copies):
    """Add an item whose writer is then pruned from the clock. Return that writer."""
    copies.run(copies.set.add("milk"))
    writer = writer_at(copies, 0)
    copies.restart(0)
    compact_at(copies, 0)
    copies.prune()
    assert writer not in version.decode(copies.states[0]).clock.vector
    return writer


def test_set_items_stay_when_the_node_that_wrote_them_is_pruned_from_the_vector_clock(copies):
    pruned_with_an_item(copies)
    compact_at(copies, 0)
    assert copies.shows(0) == {"milk"}


def test_compaction_keeps_a_writer_id_that_is_still_in_the_vector_clock(copies):
    writers = []
    for node in range(3):
        copies.converge()
        compact_at(copies, node)
        writers.append(writer_at(copies, node))
    copies.step(Call(copies.set.add("later")), 1)  # the reservation keeps its writer in the clock
    copies.prune()
    compact_at(copies, 2)
    assert sorted(copies.value(2).parts) == writers[1:]


def test_vector_clock_pruning_does_not_resurrect_a_removed_set_item(copies, either_way):
    writer = pruned_with_an_item(copies)
    compact_at(copies, 1)
    copies.run(copies.set.discard("milk"))
    compact_at(copies, 0)
    compact_at(copies, 0)
    assert copies.shows(0, 1) == set()
    copies.converge()
    copies.restart(0)
    compact_at(copies, 0)
    copies.prune()
    compact_at(copies, 0)
    assert writer not in copies.value(0).parts


def test_compaction_keeps_a_set_removal_that_reached_the_replica_before_the_addition(copies):
    copies.run(copies.set.add("eggs"))
    call = Call(copies.set.add("milk"))
    copies.step(call, 0)
    copies.run(copies.set.discard("eggs"))
    copies.restart(0)
    compact_at(copies, 0)
    copies.prune()
    copies.finish(call, 1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(policy, "SMALL_BYTES", 0)
        removal = Call(copies.set.discard("milk"))
        copies.step(removal, 1)
    copies.finish(removal, 0)  # node 0 has the removal, but not the addition
    compact_at(copies, 0)
    assert copies.shows(1) == {"milk"} and copies.shows(0, 1) == set()


def test_crdt_metadata_does_not_grow_with_node_restarts_if_the_vector_clock_is_pruned(copies):
    copies.run(copies.set.add("kept"))
    for restarts in range(60):
        node = restarts % 3
        copies.restart(node)
        copies.run(copies.set.add(restarts), node)
        copies.run(copies.set.discard(restarts), node)
        copies.prune()
        assert len(copies.value(node).parts) <= 3
    assert copies.shows(0) == {"kept"}


def test_set_update_delayed_past_clock_pruning_reads_again(copies, monkeypatch):
    """The call has to pause between its get and its put until the clock has been pruned."""
    copies.run(copies.set.update(["milk", "eggs"]))
    paused = Call(copies.set.discard("eggs"))
    found, later_ms = copies.get(0), runtime.wall_ms() + 86_400_000
    copies.restart(0)
    copies.run(copies.set.clear())
    copies.prune()
    compact_at(copies, 0)
    monkeypatch.setattr(runtime, "wall_ms", lambda: later_ms)
    paused.answer(found)
    copies.finish(paused, 0)
    assert copies.shows(0) == set()


def test_known_limitation_merging_a_backup_after_clock_pruning_resurrects_a_removed_set_item(
    copies,
):
    copies.run(copies.set.add("milk"))
    backup = copies.states[0]
    copies.restart(0)
    copies.run(copies.set.clear())
    copies.receive(0, backup)
    assert copies.shows(0) == set()
    copies.prune()
    compact_at(copies, 0)
    copies.receive(0, backup)
    assert copies.shows(0) == {"milk"}


# ---- thinning


@pytest.mark.extended
def test_set_stays_small_if_the_same_items_are_added_repeatedly_across_node_restarts(copies):
    items, most = range(100), 0
    for repeat in range(600):
        node = repeat // 100 % 3
        if repeat % 50 == 0:
            copies.converge()
            copies.restart(node)
        copies.run(copies.set.update(items), node)
        if repeat % 10 == 9:
            compact_at(copies, node)
            most = max(most, len(list(copies.value(node).entries())))
            assert copies.shows(node) == set(items)
    assert most <= 2 * len(items) + compaction.SPARE_REPEATS


@pytest.mark.extended
def test_flag_that_is_set_again_and_again_stays_small(copies):
    for _ in range(700):
        copies.run(copies.flag.set())
    assert (
        len(list(copies.value(0).entries()))
        <= compaction.SPARE_REPEATS + 2 * policy.COMPACTION_PERIOD
    )
    copies.run(copies.flag.clear())
    assert copies.shows(0) is False


def test_set_compaction_skips_deduplication_if_there_are_few_duplicate_entries(copies):
    for _ in range(3):
        copies.run(copies.set.update(range(compaction.SPARE_REPEATS)))
    state = version.decode(copies.states[0])
    compacted = decode(encode(compaction.compact(Kind.SET, state, decode)))
    assert len(list(compacted.entries())) == 3 * compaction.SPARE_REPEATS


def test_one_discard_removes_a_set_item_that_was_added_several_times(copies, either_way):
    for _ in range(4):
        copies.run(copies.set.update(range(1000)))
    copies.run(copies.set.discard(5))
    assert copies.shows(0) == set(range(1000)) - {5}


@pytest.mark.parametrize("restarts", [False, True])
def test_removed_and_re_added_set_item_survives_compaction_of_duplicate_entries(copies, restarts):
    items = range(300)
    for _ in range(3):
        copies.run(copies.set.update(items))
    copies.copy(0, 1)
    copies.run(copies.set.clear(), 1)
    if restarts:
        copies.restart(0)
    copies.run(copies.set.update(items))
    compact_at(copies, 0)
    assert len(list(copies.value(0).entries())) == len(items)
    assert copies.shows(0, 1) == set(items)


@pytest.mark.parametrize(("early", "late"), [(0, 1), (1, 0)])
def test_compaction_of_repeated_additions_of_an_item_keeps_the_newest_per_node(copies, early, late):
    items = range(300)
    for _ in range(3):
        copies.run(copies.set.update(items), early)
    copies.converge()
    copies.run(copies.set.clear(), 2)
    copies.run(copies.set.update(items), late)
    compact_at(copies, late)
    assert len(list(copies.value(late).entries())) == 2 * len(items)
    assert copies.shows(late, 2) == set(items)
