"""Tests that removing any safeguard for mixed releases makes a simulated upgrade fail.

All members start on the first release (sim/faults/releases.py). While requests run, one node is
upgraded, rolled back, and upgraded again together with all others.
"""

from dataclasses import replace

import pytest

from dynamo_ray.core.membership.levels import Level, Levels
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.messages.paxos import Accept, Vote
from dynamo_ray.server.node.feature_gate import NodeFeatureNegotiation
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.sim.faults import releases
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from tests.core.exact.breaks import around
from tests.sim.caches import CACHE, play
from tests.support.guards import MS, Guard, Patch

MIXED = Plan(
    clients=2,
    operations=40,
    think_us=60 * MS,
    timeout_ms=400,
    suspect_s=0.3,
    context_share=0.1,
    exact_clients=2,
    exact_keys=2,
    release=Level.FIRST,
)
# Upgrade n1, roll it back, and upgrade it again.
UPGRADE_WITH_ROLLBACK = (
    Fault("upgrade", "n1", at_us=50 * MS),
    Fault("take back", "n1", at_us=1500 * MS),
    Fault("upgrade", "n1", at_us=3500 * MS),
)
UPGRADE_WITH_CRASHES = (
    Fault("crash", "n3", at_us=10 * MS, for_us=4000 * MS),
    Fault("upgrade", "n1", at_us=100 * MS),
    Fault("crash", "n1", at_us=150 * MS, for_us=100 * MS),
    Fault("crash", "n2", at_us=600 * MS, for_us=100 * MS),
    Fault("coordinator", "c1", at_us=900 * MS, for_us=50 * MS),
)


def deltas_at_once(patch: Patch) -> None:
    begin = NodeFeatureNegotiation.__init__

    def logs_them(self: NodeFeatureNegotiation, server: NodeServer, *more: object) -> None:
        begin(self, server, *more)
        server.node.replica.delta_threshold = 0

    patch.setattr(NodeFeatureNegotiation, "__init__", logs_them)


def every_level_supported(patch: Patch) -> None:
    patch.setattr(Levels, "all_support", lambda self, level, view, nodes: True)


def votes_at_once(patch: Patch) -> None:
    """Let nodes vote on exact keys before all nodes support them."""
    patch.setattr(NodeStorage, "is_held_back", False)


def longer_rows(patch: Patch) -> None:
    """Add a field that old nodes cannot read to membership records."""
    to_row = MemberRecord.to_row
    patch.setattr(MemberRecord, "to_row", lambda self: [*to_row(self), "more"])


GUARDS = (
    Guard(
        "",
        "no deltas are logged while a node may be rolled back to release 0.1",
        deltas_at_once,
        MIXED,
        UPGRADE_WITH_ROLLBACK,
        says="deltas",
    ),
    Guard(
        "",
        "a feature is enabled only when all nodes support it",
        every_level_supported,
        MIXED,
        UPGRADE_WITH_ROLLBACK,
        says="begins with",
    ),
    Guard(
        "",
        "no node votes on exact keys until all nodes support them",
        votes_at_once,
        MIXED,
        UPGRADE_WITH_CRASHES,
        says="votes on exact keys with",
    ),
    Guard(
        "",
        "earlier releases can still decode views",
        longer_rows,
        MIXED,
        UPGRADE_WITH_ROLLBACK,
        says="a view that it cannot read",
    ),
)


@pytest.mark.extended
@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulated_upgrade_fails_if_a_safeguard_is_removed_and_passes_with_it(
    guard: Guard, first_seed
) -> None:
    guard.check(first_seed)


@pytest.mark.extended
def test_node_of_an_older_release_takes_part_in_paxos_without_the_newer_batch_messages(
    monkeypatch: Patch,
) -> None:
    received: set[int] = set()

    def record(refusal, level, kind, fields):
        received.add(kind)
        return refusal(level, kind, fields)

    def install(level: Level, *hosts) -> None:
        run.cluster.installed = level
        for host in hosts:
            host.stop()
            host.start()
            run.world.run(3)

    async def count(exact) -> list[int]:
        return [await exact.add(b"%d" % key, 1) for _ in range(3) for key in range(4)]

    def paxos_requests(total: int) -> set[int]:
        """Add to some counters while every write needs the last node's vote."""
        first.stop()
        run.world.run(3)
        received.clear()
        assert play(run, count)[-4:] == [total] * 4
        run.cluster.installed = Level.BULK_ROUNDS
        first.start()
        run.world.run(3)
        return received & {Accept.KIND, Vote.KIND}

    around(monkeypatch, releases, "refusal", record)
    with Run(1, replace(CACHE, partitions=8, release=Level.CUTOFFS), ()) as run:
        run.begin()
        first, second, last = run.cluster.nodes
        install(Level.BULK_ROUNDS, first, second)
        assert paxos_requests(3) == {Vote.KIND}
        install(Level.BULK_ROUNDS, last)
        assert Accept.KIND in paxos_requests(6)
        install(Level.CUTOFFS, last)
        assert paxos_requests(9) == {Vote.KIND}
        assert not run.cluster.history.violations
        # A proposer that ignores the rollback is refused, and retries with a Vote.
        monkeypatch.setattr(NodeFeatureNegotiation, "nodes_support", lambda *_: True)
        install(Level.BULK_ROUNDS, second)
        assert paxos_requests(12) == {Accept.KIND, Vote.KIND}
        assert "the unsupported kind" in str(run.cluster.history.violations)
