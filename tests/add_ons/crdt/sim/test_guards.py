"""Tests that removing any safeguard of shared values makes a checker of the simulator fail."""

from dataclasses import replace

import pytest

from dynamo_ray.add_ons.crdt import change_queue, encoding, key
from dynamo_ray.add_ons.crdt.logic import compaction
from dynamo_ray.add_ons.crdt.logic.combining import Combination
from dynamo_ray.add_ons.crdt.logic.value import addition
from dynamo_ray.add_ons.crdt.sim.clients import RecordingClient
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import Found, state_of
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.version import Kind, State, encode
from dynamo_ray.errors import OperationTimeoutError
from dynamo_ray.sim.network import LinkQuality
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import run_seed
from tests.support.guards import MS, Guard

pytestmark = pytest.mark.extended

# Nodes stop just as they mint (faults.draw_slow_mints), so that many puts are minted twice.
HOT = Plan(
    durability="written",
    clients=0,
    shared_clients=3,
    operations=8,
    partitions=1,
    r=1,
    w=1,
    odd_quorums=0.0,
    strict_share=0.0,
    think_us=40 * MS,
    suspect_s=0.3,
    faults=frozenset({"point"}),
    fault_count=0,
    link_quality=LinkQuality(delay_us=500, tail_us=500, slow_share=0.05, slow_us=200 * MS),
)
NO_COMPACTIONS = replace(HOT, small_bytes=0)
UNNAMED = Dot(b"unnamed", 0)


def entries_are_named_by_their_own_put(patch):
    get = RecordingClient.get

    async def add(change):
        payload = encoding.encode(addition(change._kind, UNNAMED, change._edit.adds))
        await change._put(payload, change._context)

    def named(version):
        if version.kind != Kind.VALUE or UNNAMED.writer not in version.payload:
            return version
        value = encoding.decode(version.payload)
        renamed = addition(value.kind, version.dot, list(value.entries()))
        return version._replace(payload=encoding.encode(renamed))

    async def get_named(*args, **options):
        found = await get(*args, **options)
        state = state_of(found)
        renamed = State(state.clock, tuple(map(named, state.versions)))
        return Found(encode(renamed), found._mac, found.degraded)

    patch.setattr(key._Change, "_add", add)
    patch.setattr(RecordingClient, "get", get_named)


def reservations_count_as_seen(patch):
    patch.setattr(compaction, "is_reservation", lambda version: False)


def writers_are_forgotten_at_once(patch):
    def forgettable(merged, *_):
        return {writer for writer, part in merged.parts.items() if not part.entries}

    patch.setattr(compaction, "_forgettable", forgettable)


def timeouts_of_compactions_are_reported_as_failures(patch):
    _write_back = AsyncClient._write_back

    async def write_back_or_fail(*args):
        try:
            return await _write_back(*args)
        except OperationTimeoutError as error:
            raise OperationTimeoutError(error.required, error.received, False) from None

    patch.setattr(AsyncClient, "_write_back", write_back_or_fail)


def batches_ignore_the_order_of_their_changes(patch):
    remover_of = Combination._remover_of
    patch.setattr(Combination, "_remover_of", lambda self, entry, after=-1: remover_of(self, entry))


def only_the_first_caller_learns_that_a_batch_may_be_applied(patch):
    fail = change_queue._fail

    def fail_others_for_certain(changes, error):
        fail(changes[:1], error)
        fail(changes[1:], OperationTimeoutError(0, 0, False))

    patch.setattr(change_queue, "_fail", fail_others_for_certain)


GUARDS = (
    Guard(
        "one-name",
        "entries are named by a reservation, not by the dot of their own put",
        entries_are_named_by_their_own_put,
        NO_COMPACTIONS,
        schedule=None,
        caught_by=("reads_match_model",),
    ),
    Guard(
        "one-name",
        "a compaction does not count reservations as seen",
        reservations_count_as_seen,
        HOT,
        schedule=None,
        caught_by=("reads_match_model",),
    ),
    Guard(
        "lasting-removals",
        "a compaction forgets a writer id only after the key's clock was pruned",
        writers_are_forgotten_at_once,
        HOT,
        schedule=None,
        caught_by=("reads_match_model",),
    ),
    Guard(
        "known-outcomes",
        "a change of a shared value whose compaction may have been applied is reported as unknown",
        timeouts_of_compactions_are_reported_as_failures,
        replace(HOT, w=3, timeout_ms=300),
        schedule=None,
        caught_by=("failures_invisible",),
    ),
    Guard(
        "ordered-changes",
        "a combined change removes only what the changes before it have added",
        batches_ignore_the_order_of_their_changes,
        replace(HOT, burst_share=0.5, shared_kinds=("dict",)),
        schedule=None,
        caught_by=("reads_match_model",),
    ),
    Guard(
        "known-outcomes",
        "every change of a batch that may have been applied is reported as unknown",
        only_the_first_caller_learns_that_a_batch_may_be_applied,
        replace(HOT, w=3, timeout_ms=300, burst_share=0.5),
        schedule=None,
        caught_by=("failures_invisible",),
    ),
)


@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulation_fails_if_any_crdt_safeguard_is_disabled(guard, first_seed):
    guard.check(first_seed)


def test_injected_bug_in_handling_duplicate_puts_raises_no_alarm_in_a_run_without_duplicates(
    monkeypatch,
):
    entries_are_named_by_their_own_put(monkeypatch)
    result = run_seed(
        1,
        replace(
            NO_COMPACTIONS,
            link_quality=Plan(
                durability="written",
            ).link_quality,
        ),
        (),
        ladder=False,
    )
    assert result.ok, result.report()
    assert result.shared.acknowledged > 20 and not result.shared.changes_minted_twice
