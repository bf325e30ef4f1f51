"""Tests of the record of backups after years of replacements."""

import random

from dynamo_ray.core.tombstones.backed_up import NO_BACKUP, BackedUp
from dynamo_ray.core.versions.garbage import Due


class Counted(bytes):
    """Bytes that count how many slices were taken of them."""

    slices = 0

    def __getitem__(self, where):
        self.slices += 1
        return super().__getitem__(where)


def record_after(replacements):
    rng, record = random.Random(1), BackedUp()
    nodes = [rng.randbytes(8) for _ in range(replacements + 3)]
    record.last_ms = NO_BACKUP
    record.on_nodes(nodes[:3], dict.fromkeys(nodes[3:]))
    return record, nodes


def test_only_writers_of_other_clusters_count_as_backed_up_without_a_backup():
    record, nodes = record_after(100)
    due = Due(0, 0, 0, record.bounds(0))
    assert not any(due.may_be_backed_up(node + b"\1" * 22) for node in nodes)
    assert all(due.may_be_backed_up(byte * 8 + b"\1" * 22) for byte in (b"\1", b"\x80", b"\xff"))


def test_ticks_and_dead_keys_do_not_walk_through_the_removed_nodes():
    record, nodes = record_after(10_000)
    assert record.bounds(0) is record.bounds(1)
    bounds = Counted(record.bounds(0))
    Due(0, 0, 0, bounds).may_be_backed_up(nodes[-1] + b"\1" * 22)
    assert 0 < bounds.slices < 20


def test_node_that_is_new_to_the_record_gets_a_bound():
    (record, _), (other, nodes) = record_after(0), record_after(5)
    other.on_nodes(nodes, {})
    record.bounds(0)
    record.merge(other.encode())
    assert len(record.bounds(0)) == len(nodes) * 30
