"""Tests of which idle entries may leave a key's clock (rules bounded-clocks and backup-grace)."""

from dynamo_ray.add_ons.crdt.logic.header import MAGIC
from dynamo_ray.core.replica.pruned_entries import PrunedEntries
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.garbage import Due, Pruning, pruning_of
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.pruning import (
    digest_of_writers,
    idle_since_ms,
    with_dates,
)
from dynamo_ray.core.versions.shared_rows import SHARED_MAGIC
from dynamo_ray.core.versions.version import decode
from tests.core.histories import dot, seen, state, version, writer

LIVE = version(dot("a", 1), b"v")._replace(wall_ms=50_000)
HELD = state(LIVE, also_seen=[dot("b", 1), dot("c", 1)])
IDLE = writer("b"), writer("c")
NO_BACKUP = writer("b", 0) + writer("c", 0)


def pruning(held, quiet_ms=50_000, grace_ms=0, backups=NO_BACKUP):
    return pruning_of(decode(held), Due(0, quiet_ms, grace_ms, backups))


def test_entries_that_a_backup_needs_are_dated_and_pruned_a_grace_period_later():
    backups = b"".join(IDLE)
    assert pruning(HELD) == Pruning(IDLE, only_dates=False, is_busy=False)
    assert pruning(HELD, backups=backups) == Pruning(IDLE, only_dates=True, is_busy=False)
    dated = merge(HELD, with_dates(HELD, IDLE, 7))
    assert pruning(dated, grace_ms=6_999, backups=backups) is None
    assert pruning(dated, grace_ms=7_000, backups=backups) == Pruning(IDLE, False, False)


def test_date_of_an_entry_is_void_once_its_writer_has_minted_again():
    later = merge(with_dates(HELD, IDLE, 7), state(LIVE, also_seen=[dot("b", 2)]))
    assert [idle_since_ms(decode(later).clock, one) for one in IDLE] == [0, 7000]
    assert len(with_dates(later, IDLE, 9)) == len(later)


def test_mark_leaves_a_busy_key_once_no_attempt_of_its_put_can_arrive():
    mark = mark_of(bytes(16), bytes(16))._replace(counter=40_000)
    marked = with_mark(HELD, mark)
    assert pruning(marked, quiet_ms=39_999) == Pruning(IDLE, only_dates=False, is_busy=True)
    assert pruning(marked, quiet_ms=40_000) == Pruning((mark.writer, *IDLE), False, True)


def test_owner_with_a_duplicate_does_not_confirm_the_pruning_of_its_mark():
    duplicate = version(dot("d", 1), b"old")._replace(put_id=b"p" * 16)
    mark = mark_of(bytes(16), duplicate.put_id)
    marked = with_mark(HELD, mark)
    others = merge(marked, state(duplicate))
    assert digest_of_writers(others, IDLE) == digest_of_writers(marked, IDLE)
    assert digest_of_writers(others, [mark.writer]) != digest_of_writers(marked, [mark.writer])


def test_clock_of_a_shared_value_of_unknown_format_is_pruned_only_after_an_idle_grace_period():
    assert SHARED_MAGIC == MAGIC
    shared = state(LIVE._replace(payload=MAGIC), also_seen=[dot("b", 1)])
    assert pruning(shared, grace_ms=49_999) is None and pruning(shared, grace_ms=50_000)


def test_digest_of_idle_entries_shows_their_versions_but_no_other_writes():
    newer = state(version(dot("a", 2), b"w"), also_seen=[dot("b", 1), dot("c", 1)])
    stale = state(version(dot("b", 1), b"old"), also_seen=[dot("c", 1)])
    held, newer, stale = (digest_of_writers(one, IDLE) for one in (HELD, newer, stale))
    assert held == newer != stale


def test_pruned_entry_is_filtered_for_a_while_unless_it_has_grown():
    pruned, grown = PrunedEntries(1000), [dot("a", 1), dot("c", 1), dot("c", 2)]
    pruned.add(b"k", HELD, IDLE)
    assert pruned.filter(b"k", HELD) == state(LIVE)
    assert pruned.filter(b"k", seen(dot("b", 1), *grown)) == seen(*grown)
    pruned.on_tick(1000)
    assert pruned.filter(b"k", HELD) == HELD
