"""Tests of which requests a node accepts while it is short of memory or disk space."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.messages.effects import Persist, SendReply
from dynamo_ray.core.messages.exact import Kind, Operate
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
from dynamo_ray.core.node.memory import HARD_LIMIT, MemoryUsage
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.space import DiskMonitor, DiskSpace
from dynamo_ray.core.replica.unpersisted import size_of
from dynamo_ray.core.settings import MIB
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import decode_clock
from tests.core.histories import dot, incarnation, read_of, state, version
from tests.core.node.nodes import B, answers, ask, code_of, node
from tests.core.replica.replicas import FOREIGN, OWNED, merge_of, mint

LONG = b"v" * 500
SHORT, NONE = DiskSpace(10, 1000, 100, 0, 0), DiskSpace(200, 1000, 100, 0, 0)


def settled(at: Node, out: list[Any]) -> Any:
    """Complete the log appends among the effects, and return the single answer."""
    for record in out:
        if isinstance(record, Persist):
            out = out + at.on_appended(record.position)
    (message,) = answers(out)
    return message


def holding(memory: float = 0.0, space: DiskSpace | None = None) -> Node:
    """Return a node that holds one key and uses the fraction `memory` of its memory limit."""
    at = node()
    assert isinstance(settled(at, ask(at, mint(b"held", LONG))), Minted)
    at.admission.memory.on_sample(int(memory * 1_000_000), 0, 1_000_000)
    at.admission.disk.on_sample(space)
    return at


def overwrite(at: Node, key: bytes, value: bytes | None, **options: Any) -> Mint:
    return mint(key, value, read_of(at.replica.maps[OWNED].get(key)), **options)


def copy_of(key: bytes, value: bytes | None, **options: Any) -> Merge:
    return merge_of(key, state(version(dot("b", 7), value)), **options)


# Full memory.


def test_full_node_refuses_new_data_and_reports_its_memory_usage_and_limit() -> None:
    at = holding(1.0)
    assert settled(at, ask(at, mint(b"new", b"v"))) == Refused(
        Code.NO_MEMORY, "a node is at its memory limit (1 MB used, limit 1 MB)"
    )
    assert at.admission.shortage == "memory"
    for grows in (overwrite(at, b"held", LONG + b"."), mint(b"held", b"v", context=CONCURRENT)):
        assert code_of(ask(at, grows)) == Code.NO_MEMORY
    assert b"new" not in at.replica.maps[OWNED]


def test_node_out_of_memory_still_serves_reads_deletes_and_puts_that_add_no_bytes() -> None:
    at = holding(9.0)
    assert isinstance(settled(at, ask(at, Fetch([b"held"], [OWNED]))), Fetched)
    for key, value in ((b"held", LONG), (b"held", b"short"), (b"held", None), (b"none", None)):
        assert isinstance(
            settled(at, ask(at, overwrite(at, key, value, put_id=str(value).encode()[:9]))), Minted
        )


def test_delete_in_a_batch_succeeds_although_new_data_is_refused() -> None:
    """One message can combine keys from many clients, so it must not be refused as a whole."""
    at = holding(1.0)
    keys, values = [b"new", b"held", b"other"], [b"v", None, LONG]
    ids = [b"%016d" % i for i in range(3)]
    message = Mint(
        keys,
        [OWNED] * 3,
        values,
        [read_of(at.replica.maps[OWNED].get(key)) for key in keys],
        ids,
        [0] * 3,
    )
    minted = settled(at, ask(at, message))
    assert list(minted.codes) == [Code.NO_MEMORY, Code.OK, Code.NO_MEMORY]
    assert [one is None for one in minted.states] == [True, False, True]
    assert minted.states[1] == at.replica.maps[OWNED][b"held"] and minted.clocks[1]
    assert at.replica.maps[OWNED].keys() == {b"held"}


def test_full_node_accepts_replication_up_to_a_higher_memory_limit() -> None:
    """Repairs, moved copies and delivered hints are accepted, but new hinted copies are not."""
    at = holding(1.0)
    for durable in (True, False):
        sent = copy_of(b"%d" % durable, LONG, durable=durable)
        assert not answers(ask(at, sent)) or answers(ask(at, sent)) == [Merged()]
    assert len(at.replica.maps[OWNED]) == 3
    assert code_of(ask(at, copy_of(b"x", LONG, hint_for=B, partition=FOREIGN))) == Code.NO_MEMORY
    at = holding(HARD_LIMIT)
    assert code_of(ask(at, copy_of(b"x", LONG, durable=True))) == Code.NO_MEMORY
    for harmless in (copy_of(b"x", None), copy_of(b"held", None)):
        assert isinstance(settled(at, ask(at, harmless)), Merged)


def test_memory_stays_flagged_as_full_until_usage_is_a_margin_below_the_limit() -> None:
    memory, seen = MemoryUsage(), []
    for used in (999, 1000, 999, 985, 979, 999):
        memory.on_sample(used, 0, 1000)
        seen.append(memory.is_full)
    assert seen == [False, True, True, True, False, False]
    memory.on_sample(10**12, 10**12, 0)
    assert not memory.is_full and not memory.is_critical, "a limit of 0 means no limit"


def test_memory_estimate_rises_with_process_size_and_falls_when_data_is_deleted() -> None:
    memory = MemoryUsage()
    memory.on_sample(100, 100, 1000)
    memory.on_sample(100, 300, 1000)
    assert memory.used == 300, "the process grew by 200 untracked bytes"
    memory.on_sample(800, 1000, 1000)
    assert memory.is_full
    memory.on_sample(200, 1000, 1000)  # data is deleted, but the process does not shrink
    assert memory.used == 400 and not memory.is_full
    memory.on_sample(200, 100, 1000)
    assert memory.used == 200, "the process has returned the memory"


def test_memory_needed_only_during_startup_does_not_count_as_used() -> None:
    """Otherwise, memory used only during recovery could make the node count as full."""
    memory = MemoryUsage()
    memory.on_sample(700, 1500, 1000)
    assert memory.used == 700 and not memory.is_full
    memory.on_sample(900, 1500, 1000)
    assert memory.used == 900
    memory.on_sample(900, 1700, 1000)
    assert memory.used == 1100 and memory.is_full


# Low disk space.


def test_node_short_of_disk_space_serves_only_reads_and_deletes() -> None:
    at = holding(space=SHORT)
    assert at.admission.shortage == "disk" and at.admission.disk.is_critical
    for value in (b"v", LONG):
        assert code_of(ask(at, overwrite(at, b"held", value))) == Code.READ_ONLY
    assert code_of(ask(at, copy_of(b"x", LONG))) == Code.READ_ONLY
    assert isinstance(settled(at, ask(at, copy_of(b"x", None))), Merged)
    assert isinstance(settled(at, ask(at, overwrite(at, b"held", None))), Minted)
    assert isinstance(settled(at, ask(at, Fetch([b"held"], [OWNED]))), Fetched)


def test_node_low_on_disk_space_accepts_replication_but_refuses_new_puts_and_hints() -> None:
    space = DiskSpace(80, 1000, 100, 0, 0)
    assert space.reserve / 2 < space.free < space.reserve
    at = holding(space=space)
    assert code_of(ask(at, mint(b"x", b"v"))) == Code.READ_ONLY
    assert code_of(ask(at, copy_of(b"x", LONG, hint_for=B, partition=FOREIGN))) == Code.READ_ONLY
    assert isinstance(settled(at, ask(at, copy_of(b"x", LONG))), Merged)
    at.admission.disk.on_sample(NONE)
    assert at.admission.shortage == "" and isinstance(
        settled(at, ask(at, mint(b"x", b"v"))), Minted
    )


def test_restore_of_exact_keys_may_take_half_of_the_disk_reserve() -> None:
    def is_admitted(free: int, *kinds: Kind) -> bool:
        rows = [(b"k", OWNED, kind, b"v", 1, 0, b"") for kind in kinds]
        admission = holding(space=DiskSpace(free, 1000, 100, 0, 0)).admission
        return admission.exact_refusal(Operate(*map(list, zip(*rows, strict=True)))) is None

    assert is_admitted(80, Kind.RESTORE) and not is_admitted(40, Kind.RESTORE)
    assert not is_admitted(80, Kind.PUT) and not is_admitted(80, Kind.RESTORE, Kind.PUT)


def test_put_is_refused_as_overloaded_until_a_snapshot_frees_disk_space() -> None:
    passing = DiskSpace(100 * MIB, 10**9, 95 * MIB, 500 * MIB, 500 * MIB)
    assert passing.wants_snapshot
    at = holding(space=passing)
    assert at.admission.shortage == "", "no operator action is needed"
    assert code_of(ask(at, mint(b"x", b"v"))) == Code.OVERLOADED
    assert isinstance(settled(at, ask(at, overwrite(at, b"held", None))), Minted)
    assert isinstance(settled(at, ask(at, copy_of(b"x", LONG))), Merged)
    for space, lack in (
        (
            DiskSpace(100 * MIB, 10**9, 95 * MIB, 500 * MIB, 0),
            "",
        ),  # a snapshot covers the whole log
        (DiskSpace(100 * MIB, 10**9, 95 * MIB, 50 * MIB, 50 * MIB), "disk"),
        (DiskSpace(90 * MIB, 10**9, 95 * MIB, 500 * MIB, 500 * MIB), "disk"),
        (DiskSpace(90 * MIB, 10**9, 95 * MIB, 500 * MIB, 500 * MIB, 1, True), ""),
    ):
        at.admission.disk.on_sample(space)
        assert at.admission.disk.is_low and at.admission.shortage == lack
    at.on_append_failed()
    at.admission.disk.on_sample(passing)
    assert at.admission.shortage == "disk" and code_of(ask(at, mint(b"x", b"v"))) == Code.READ_ONLY


def test_free_space_is_checked_more_often_as_it_runs_out() -> None:
    at = node()
    assert at.admission.recheck_bytes > 10**9
    at.admission.memory.on_sample(10**6, 0, 9 * 10**6)
    assert at.admission.recheck_bytes == 2 * 10**6
    at.admission.disk.on_sample(DiskSpace(5 * 10**6, 64, 10**6, 0, 0))
    assert at.admission.recheck_bytes == 10**6 - 1
    at.admission.memory.on_sample(10**7, 0, 9 * 10**6)
    assert at.admission.recheck_bytes == 64 * 1024


def test_nodes_sharing_a_disk_take_snapshots_while_there_is_room_for_all_of_them() -> None:
    """Three nodes on one disk of 250 MB each keep overwriting 10 MB of data."""
    held, log, snapshots = 10 * MIB, 0, 0
    for _ in range(1000):
        free = 250 * MIB - 3 * (log + snapshots * held)
        space = DiskSpace(free, 250 * MIB, held, log, log, 3)
        assert free >= space.reserve + 3 * held, "the snapshots must fit beside the reserve"
        if space.wants_snapshot:
            assert free > 3 * held
            log, snapshots = 0, 1
        log += MIB
    assert snapshots


def test_low_disk_space_triggers_a_snapshot_only_if_it_fits_and_frees_enough_space() -> None:
    roomy = DiskSpace(10**12, 10**12, 10**9, 10**9, 10**9, 3)
    assert not roomy.is_tight and not roomy.wants_snapshot
    assert DiskSpace(100 * MIB, 10**12, 50 * MIB, 80 * MIB, 80 * MIB).wants_snapshot
    assert not DiskSpace(40 * MIB, 10**12, 50 * MIB, 80 * MIB, 80 * MIB).wants_snapshot
    assert not DiskSpace(100 * MIB, 10**12, 50 * MIB, 80 * MIB, 2 * MIB).wants_snapshot


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("log", [4 * MIB, 70 * MIB])
def test_full_disk_reports_how_much_must_be_freed(nodes: int, log: int) -> None:
    """Once the reported amount is freed, the node can recover without further help."""

    def left(free: int) -> DiskSpace:
        return DiskSpace(free, 250 * MIB, 10 * MIB, log, log, nodes)

    full = left(0)
    assert not full.wants_snapshot and not full.will_have_space
    freed = left(full.missing - full.missing // 20)  # the amount may be rounded for display
    assert freed.missing == 0 and full.missing < 1.2 * full.reserve
    at = DiskMonitor()
    at.on_sample(full)
    at.on_sample(freed)
    assert freed.will_have_space and (at.is_temporary or not at.is_low)
    assert left(2 * full.reserve).missing == 0


def test_shortage_is_temporary_if_the_next_snapshot_replaces_a_larger_one() -> None:
    space = DiskSpace(13 * MIB, 30 * MIB, 13 * MIB, 3 * MIB, 3 * MIB, is_snapshotting=True)
    assert space.missing and not replace(space, replaced=15 * MIB).missing


# Memory accounting.


@pytest.mark.extended
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 300), st.sampled_from("pmdfa"))))
def test_memory_accounting_matches_the_stored_data_after_random_writes_and_log_failures(
    events: list[tuple[int, int, str]],
) -> None:
    at, runs = node(), 1
    for number, (which, size, event) in enumerate(events):
        key, put_id, out = b"key" * which + b"k", b"%d" % number, []
        if event == "p":
            out = ask(at, overwrite(at, key, bytes(size), put_id=put_id))
        elif event == "d":
            out = ask(at, overwrite(at, key, None, put_id=put_id))
        elif event == "m":
            held = state(version(dot("b", number + 1), bytes(size)))
            out = ask(at, merge_of(key, held, hint_for=B, partition=FOREIGN))
        elif event == "f":
            at.on_append_failed()
            runs += 1
            at.on_incarnation(incarnation(runs))
        else:
            at.on_appended(at.replica.queue.last)
        assert not any(
            isinstance(one, SendReply) and isinstance(one.message, Refused) for one in out
        )
        assert at.replica.queue.held == size_of(at.replica.maps)


@pytest.mark.parametrize("reply", [Refused(Code.NO_MEMORY), Refused(Code.READ_ONLY)])
def test_hint_delivery_pauses_if_the_owner_has_no_room(reply: Refused) -> None:
    at = node("memory")
    ask(at, copy_of(b"k", LONG, hint_for=B, partition=FOREIGN))
    (home,) = at.on_tick(1000, 0, frozenset())
    at.on_peer(B, home.message, reply, 1000)
    assert at.on_tick(1100, 0, frozenset()) == [] and at.on_tick(1900, 0, frozenset()) == []
    assert at.on_tick(2100, 0, frozenset()) == [home]


def test_full_node_that_takes_some_large_puts_of_a_batch_returns_valid_contexts():
    at, ids = holding(1.0), [b"a" * 16, b"b" * 16]
    contexts = [read_of(at.replica.maps[OWNED][b"held"]), CONCURRENT]
    puts = Mint([b"held", b"new"], [OWNED] * 2, [LONG] * 2, contexts, ids, [0] * 2)
    minted = settled(at, ask(at, replace(puts, digest_above=100)))
    assert minted.codes == [Code.OK, Code.NO_MEMORY]
    assert list(decode_clock(minted.contexts[0]).vector.values()) == [2]
