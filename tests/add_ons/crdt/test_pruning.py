"""Exact cases for pruning the clock of a shared value that is in use (rule lasting-removals)."""

import pytest

from dynamo_ray.add_ons.crdt.encoding import encode
from dynamo_ray.add_ons.crdt.logic.value import Kind, Part, Value
from dynamo_ray.core.versions import garbage, version
from dynamo_ray.core.versions.pruning import IN_USE, row_checksums, without_writers
from tests.add_ons.crdt.model import GRACE_S, Call
from tests.add_ons.crdt.test_compaction import MARK, OTHER, WRITER, compact_at, pruned_with_an_item
from tests.core import histories


def use_for(copies, periods, nodes=(1, 2)):
    """Change the value at node 0 for `periods` times `grace_s`, copy it to `nodes`, and sweep."""
    for _ in range(round(10 * periods)):
        copies.now_ms += GRACE_S * 100
        compact_at(copies, 0)
        for node in nodes:
            copies.copy(0, node)
        copies.sweep()


def remove_during_a_paused_call(copies):
    """Remove "milk", and return a call that has read it and is about to write it back."""
    paused = Call(copies.set.discard("other"))
    copies.step(paused, 0)
    copies.run(copies.set.discard("milk"))
    return paused


def check_removal_lasts_and_is_forgotten_later(copies):
    paused = remove_during_a_paused_call(copies)
    use_for(copies, 0.9)
    copies.finish(paused, 0)
    assert copies.shows(0) == set()
    use_for(copies, 1.5)
    assert len(copies.value(0).parts) == len(version.decode(copies.states[0]).clock.vector) == 1


@pytest.mark.parametrize("periods", [0, 0.6, 2])
def test_removal_lasts_for_a_grace_period_however_long_the_writer_has_been_idle(copies, periods):
    copies.run(copies.set.add("milk"))
    copies.restart(0)
    use_for(copies, periods)
    check_removal_lasts_and_is_forgotten_later(copies)


def test_removal_lasts_if_its_writer_was_pruned_while_the_key_was_idle(copies):
    pruned_with_an_item(copies)
    copies.restart(0)
    use_for(copies, 0.6)
    check_removal_lasts_and_is_forgotten_later(copies)


def test_late_addition_starts_the_wait_again_even_if_no_sweep_sees_its_item(copies):
    compact_at(copies, 0)
    late = Call(copies.set.add("milk"))
    copies.step(late, 0)
    copies.restart(0)
    use_for(copies, 0.6)
    copies.finish(late, 0)
    assert copies.shows(0) == {"milk"}
    check_removal_lasts_and_is_forgotten_later(copies)


def test_removal_lasts_while_any_owner_has_a_sibling_with_the_item(copies):
    copies.run(copies.set.add("milk"))
    copies.restart(0)
    use_for(copies, 0.1)
    paused = remove_during_a_paused_call(copies)
    use_for(copies, 0.5)
    copies.finish(paused, 1)
    use_for(copies, 2)
    assert copies.shows(0, 1) == set()


def writers_at(copies, node):
    return set(version.decode(copies.states[node]).clock.vector)


def lose_the_entry_of_an_item(copies, nodes):
    """Date one idle writer, and take another, whose item is live, out of the clock at `nodes`."""
    copies.run(copies.set.add("milk"))
    writers = writers_at(copies, 0)
    for _ in range(2):
        copies.restart(0)
        use_for(copies, 0.5)
    for node in nodes:
        copies.states[node] = without_writers(copies.states[node], writers)


def test_nothing_is_pruned_for_a_grace_period_after_a_writer_was_put_back(copies):
    lose_the_entry_of_an_item(copies, [0, 1, 2])
    use_for(copies, 1)
    assert len(writers_at(copies, 0)) == 2
    use_for(copies, 0.3)
    assert len(writers_at(copies, 0)) == 1 and copies.shows(0) == {"milk"}


def test_nothing_is_pruned_while_any_owner_lacks_the_entry_of_a_row_in_use(copies):
    lose_the_entry_of_an_item(copies, [2])
    use_for(copies, 2, nodes=[1])
    assert len(writers_at(copies, 0)) == 3


def test_no_writer_is_put_back_in_a_clock_that_would_get_too_long(copies, monkeypatch):
    monkeypatch.setattr(garbage, "MAX_ENTRIES", 1)
    lose_the_entry_of_an_item(copies, [0, 1, 2])
    use_for(copies, 2)
    assert len(writers_at(copies, 0)) == 2


def rows_of(payload):
    held = histories.state(histories.version(histories.dot("a", 1), payload))
    return row_checksums(version.decode(held))


def payload_of(parts):
    return encode(Value(Kind.SET, parts, frozenset(parts)))


@pytest.mark.parametrize("spans", [1, 8, 33_000])
@pytest.mark.parametrize("step", [1, 0x90, 0x9090, 0x90900000, 0x9090 << 24])
def test_nodes_tell_rows_with_items_from_empty_ones_in_every_encoding(spans, step):
    seen = tuple((2 * n * step, (2 * n + 1) * step) for n in range(spans))
    rows = rows_of(payload_of({WRITER: Part(seen), OTHER: Part(seen, {0: "milk"})}))
    assert rows[WRITER] != IN_USE == rows[OTHER]


def test_empty_row_is_in_use_until_a_compaction_has_found_its_writer_in_the_clock():
    assert rows_of(encode(Value(Kind.SET, {WRITER: Part(((0, 1),))}))) == {WRITER: IN_USE}


def test_item_that_looks_like_a_row_hides_no_row_and_adds_no_mark():
    fake = payload_of({MARK.writer: Part(), OTHER: Part(((0, 1),))})
    for length in range(len(fake) + 1):
        rows_of(fake[:length])  # a damaged value raises nothing
        part = Part(((0, 1),), {0: fake[:length]})
        rows = rows_of(payload_of({WRITER: part, OTHER: part}))
        assert rows[WRITER] == rows[OTHER] == IN_USE and MARK.writer not in rows
