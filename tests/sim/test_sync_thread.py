"""Tests that simulations run the C code that serves bulk rounds and logs their votes."""

import errno
from collections import Counter

import pytest

from dynamo_ray.native import module
from dynamo_ray.server.node.synced_appends import SyncedAppends
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.hosts import Hosts
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import run_seed

pytestmark = [pytest.mark.extended, pytest.mark.skipif(module() is None, reason="needs C code")]
PLAN = Plan(
    clients=1,
    operations=30,
    think_us=20_000,
    exact_clients=2,
    exact_keys=8,
    real_storage=True,
    native=True,
    inline_serving=True,
)
SYNCED, NOT_WRITTEN, NOT_SYNCED = (True, 0), (False, 0), (True, errno.EIO)


@pytest.fixture
def results(monkeypatch):
    """Counts the results of appends that C code has taken from the sync thread."""
    counts, take_back = Counter(), SyncedAppends.take_back

    def counting(appends, lent, *end):
        counts.update(result[:2] for result in lent.results)
        take_back(appends, lent, *end)

    monkeypatch.setattr(SyncedAppends, "take_back", counting)
    return counts


@pytest.mark.parametrize(
    "kind, expected", [("power", SYNCED), ("full", NOT_WRITTEN), ("fsync", NOT_SYNCED)]
)
def test_simulated_disk_faults_also_exercise_the_c_code_that_logs_paxos_state(
    results, kind, expected
):
    for seed in range(10):
        result = run_seed(seed, PLAN, [Fault(kind, "n1", after=("n1", "Accept", 5))])
        assert result.ok, result.report()
        if results[expected]:
            break
    assert results[expected] and results[SYNCED] > 20


def test_fsyncs_of_paxos_votes_in_the_c_extension_trigger_the_simulators_fault_injection_hook(
    results, monkeypatch
):
    events = Counter()
    monkeypatch.setattr(Hosts, "fire_event", lambda self, host, event: events.update([event]))
    assert run_seed(1, PLAN, ()).ok
    assert events["voted"] >= results[SYNCED] > events["voted"] / 2
