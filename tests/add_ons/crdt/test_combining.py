"""Tests of the rules by which a client combines and orders its changes of a shared value."""

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.add_ons.crdt.logic import entries
from dynamo_ray.add_ons.crdt.logic.combining import Combination
from dynamo_ray.add_ons.crdt.logic.entries import Edit
from dynamo_ray.add_ons.crdt.logic.schedule import Schedule

ITEMS = st.frozensets(st.integers(0, 3), min_size=1, max_size=2)
NAMES = st.sampled_from("ab")
FIELDS = st.none() | NAMES
EDITS = st.one_of(
    st.builds(entries.add_items, ITEMS, FIELDS),
    st.builds(entries.remove_items, ITEMS, FIELDS),
    st.builds(entries.remove_matching, ITEMS.map(lambda some: some.__contains__), FIELDS),
    st.builds(entries.assign, st.dictionaries(NAMES, st.just(b"v") | ITEMS), st.integers(0, 1)),
    st.builds(entries.remove_fields, st.none() | st.sets(NAMES)),
    st.sampled_from([entries.SET_FLAG, entries.CLEAR_FLAG]),
)


def make(edit, held):
    """Change the set of entries `held`, and return those that were removed."""
    removed = set(filter(edit.removes, held)) if edit.removes else set()
    held -= removed
    held.update(edit.adds)
    return removed


@dataclass(eq=False)
class Change:
    edit: Edit
    options: int = 0
    size: int = 1

    @property
    def batch_key(self):
        return self.options, self.edit.removes is None


def add(item, **terms):
    return Change(entries.add_items([item], None), **terms)


def discard(item):
    return Change(entries.remove_items({item}, None))


@pytest.mark.extended
@given(st.lists(EDITS, max_size=5), st.lists(EDITS, max_size=8))
def test_combining_edits_is_equivalent_to_applying_them_in_order(before, edits):
    held = set()
    for edit in before:
        make(edit, held)
    combination, in_order = Combination(edits), set(held)
    shares = combination.removed_by_each(make(combination.edit, held))
    assert list(map(set, shares)) == [make(edit, in_order) for edit in edits]
    assert held == in_order


@pytest.mark.extended
@given(st.lists(st.builds(Change, EDITS, st.integers(0, 1)), max_size=12), st.randoms())
def test_batched_set_changes_match_sequential_execution_whichever_batch_finishes_first(
    changes, rng
):
    schedule, running, held, in_order = Schedule(max_bytes=3), [], set(), set()

    def finish_one():
        batch = running.pop(rng.randrange(len(running)))
        assert len(batch) <= 3 and len({one.batch_key for one in batch}) == 1
        make(Combination([one.edit for one in batch]).edit, held)
        running.extend(schedule.finish(batch[0].batch_key))

    for change in changes:
        make(change.edit, in_order)
        if schedule.add(change):
            running.append([change])
        if rng.random() < 0.2:
            finish_one()
    while running:
        finish_one()
    assert held == in_order and not schedule


def test_queued_set_addition_waits_only_for_earlier_removals_of_the_same_item():
    schedule = Schedule(max_bytes=100)
    changes = [discard("a"), add("b"), add("c"), discard("x"), add("d"), add("x"), add("e")]
    assert [schedule.add(one) for one in changes] == [True, True] + [False] * 5
    removals, additions = changes[0].batch_key, changes[1].batch_key
    assert schedule.finish(additions) == [[changes[2], changes[4]]]
    assert schedule.finish(additions) == []
    assert schedule.withdraw(changes[3]) == [changes[5:]]
    assert schedule.finish(removals) == []


def test_oversized_change_is_not_batched_with_other_changes():
    schedule = Schedule(max_bytes=10)
    changes = [add(at, size=size) for at, size in enumerate([1, 5, 5, 11, 1])]
    for change in changes:
        schedule.add(change)
    batches = [schedule.finish(changes[0].batch_key) for _ in range(4)]
    assert batches == [[changes[1:3]], [changes[3:4]], [changes[4:]], []]


@pytest.mark.parametrize("order", [list, reversed])
@pytest.mark.parametrize("removals", [1, 300])
def test_cancelling_a_queued_change_does_not_scan_the_whole_queue(order, removals):
    steps = 0

    class Counted(Change):
        def __getattribute__(self, name):
            nonlocal steps
            steps += 1
            return super().__getattribute__(name)

    schedule = Schedule(max_bytes=100)
    first, *waiting = [Counted(add(0).edit) for _ in range(300)]
    waiting += [Counted(discard(0).edit) for _ in range(removals)]
    for change in (first, *waiting):
        schedule.add(change)
    steps = 0
    assert not any(schedule.withdraw(change) for change in order(waiting))
    assert steps < 100 * len(waiting)
    assert schedule.finish(first.batch_key) == [] and not schedule


@pytest.mark.parametrize("blocked", [0, 500, 999])
def test_cancelling_a_queued_change_does_not_rehash_the_items_of_other_queued_changes(blocked):
    hashes = 0

    class Counted(int):
        def __hash__(self):
            nonlocal hashes
            hashes += 1
            return super().__hash__()

    schedule = Schedule(max_bytes=1000)
    removal, large = discard(blocked), Change(Edit(tuple(map(Counted, range(1000)))))
    behind = [add(-at) for at in range(1, 101)]
    assert [schedule.add(one) for one in (removal, large, *behind)] == [True] + [False] * 101
    hashes = 0
    assert not any(schedule.withdraw(change) for change in behind)
    assert hashes < 5 * len(behind)
    assert schedule.finish(removal.batch_key) == [[large]]


@pytest.mark.parametrize("order", [list, reversed])
def test_adding_several_set_items_waits_for_all_pending_removals_of_those_items(order):
    schedule = Schedule(max_bytes=100)
    removals = [Change(discard(item).edit, options=item) for item in range(5)]
    addition = Change(entries.add_items(range(5), None))
    assert all(map(schedule.add, removals)) and not schedule.add(addition)
    assert [schedule.finish(one.batch_key) for one in order(removals)] == [[]] * 4 + [[[addition]]]
