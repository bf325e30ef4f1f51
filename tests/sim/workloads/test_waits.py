"""Simulated runs with waits and renewals of exact keys, and tests that their checks can fail."""

from dataclasses import replace

import pytest

from dynamo_ray.core.client.waits import Waits
from dynamo_ray.core.coordination.watches import CoordinatorWatches
from dynamo_ray.core.exact.watches import OwnerWatches
from dynamo_ray.core.messages.exact import Kind, Outcome
from dynamo_ray.process import runtime
from dynamo_ray.sim.checkers.linearizable import Finding, Operation, check_history
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.workloads.waits import run_waiting

pytestmark = pytest.mark.extended

NO_FAULTS = Plan(clients=1, operations=4, exact_clients=1, fault_count=0)


@pytest.mark.parametrize("seed", [*range(3), 2000171, 2001600, 2002517, 2003009])
def test_workload_that_watches_keys_and_renews_ttls_stays_linearizable_under_faults(seed):
    result = run_waiting(seed)
    assert result.ok, result.wrong


@pytest.mark.parametrize(
    ("where", "name", "broken", "found"),
    [
        (OwnerWatches, "has_changes", False, "has missed"),
        (CoordinatorWatches, "_check", lambda self, one: self._clients.notify(one), "idle waits"),
        (Waits, "_on_notices", lambda *_: None, "has missed"),
    ],
    ids=["owners are silent", "watches end at once", "notices are ignored"],
)
def test_checker_detects_bugs_in_waiting_for_a_key(monkeypatch, where, name, broken, found):
    monkeypatch.setattr(where, name, broken)
    assert any(found in text for text in run_waiting(1, NO_FAULTS).wrong)


def test_checker_tells_a_late_change_notification_from_a_delay_caused_by_slow_disks(monkeypatch):
    plan = replace(NO_FAULTS, real_storage=True, append_us=20_000, sync_us=60_000)
    assert run_waiting(1, plan).ok

    def read_late(self, key, one):
        if not one.is_reading:
            self._due.set(key, runtime.monotonic() + 0.6)

    monkeypatch.setattr(Waits, "_read_after_pause", read_late)
    assert any("has missed" in text for text in run_waiting(1, plan).wrong)


def test_linearizability_checker_models_ttl_renewals():
    def finding(*operations):
        return check_history(operations).finding

    put = Operation("a", Kind.PUT, 0, 1, b"v", ttl=10, end=Outcome.DONE, version=1)
    renewal = Operation("a", Kind.RENEW, 2, 3, ttl=100, end=Outcome.DONE, version=2)
    gone = Operation("b", Kind.GET, 50, 51, end=Outcome.DONE, version=0)
    refused = Operation("a", Kind.RENEW, 2, 3, ttl=100, end=Outcome.REFUSED, version=0)
    assert finding(put, renewal) is finding(put, gone) is finding(refused) is Finding.LINEARIZABLE
    assert finding(put, renewal, gone) is finding(renewal) is finding(put, refused) is Finding.WRONG
