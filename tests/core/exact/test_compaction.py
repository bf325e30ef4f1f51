"""Tests that tombstones are removed while an owner is down, and that no old value returns."""

from collections import Counter
from dataclasses import replace

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.acceptor_recovery import Recovery
from dynamo_ray.core.exact.compaction import Compaction
from dynamo_ray.core.exact.cutoffs import Compactor
from dynamo_ray.core.messages.exact import Kind, Operate
from dynamo_ray.core.messages.paxos import CutoffSet, RecoverRegisters, SetCutoff
from tests.core.exact.breaks import BULK_BREAKS, around
from tests.core.exact.stage import Stage, is_accept
from tests.core.exact.world import FAULTS, World

RETENTION_MS = 1000
LONG_MS = 6 * RETENTION_MS


@pytest.fixture
def stage(monkeypatch) -> Stage:
    monkeypatch.setattr(gc, "ID_RETENTION_MS", RETENTION_MS)
    return Stage()


def holders(stage) -> list[int]:
    return [at for at, node in enumerate(stage.nodes) if b"k" in node.owner.registers.maps[0]]


def cutoffs(stage) -> list[int]:
    return [at for at, node in enumerate(stage.nodes) if node.owner.acceptor.cutoffs]


def compact_without_n2(stage) -> None:
    """Delete a value while n2 is cut off, and wait until only n2 knows of the key."""
    stage.put(0, b"old")
    stage.go(10)
    stage.only(0, 1)
    stage.do(0, Kind.DELETE)
    stage.go(LONG_MS)
    assert holders(stage) == [2] and cutoffs(stage) == [0, 1]


def compact_now(stage, by: int, without: int) -> None:
    """Run a compaction whose cutoff exceeds the ballots of the owner that it leaves out."""
    node = stage.nodes[by]
    node.owner.proposer.on_promised(stage.nodes[without].owner.acceptor.register(0, b"k").promised)
    away = frozenset({stage.nodes[without].node})
    node.do(node.owner.route_local(node.owner.compactor.begin(0, away)))
    stage.go(50)


def write(stage, key: bytes, kind: Kind, value: bytes) -> None:
    request = Operate([key], [0], [kind], [value], [None], [0], [stage.new_id()])
    stage.ask(stage.caller, stage.nodes[0].node, request, lambda *_: None, 1000, 390)
    stage.go(50)


# Scenarios. Each returns whether the key ends with the right value.


def owner_returns_while_another_is_away(stage) -> bool:
    compact_without_n2(stage)
    stage.lose_power(0, 1, 2)
    stage.only(1, 2)
    return stage.get(2) is None


def replacement_copies_the_outdated_value(stage) -> bool:
    compact_without_n2(stage)
    stage.holds = lambda source, target, message: hasattr(message, "cutoff")
    stage.lose_disk(0)
    stage.only()
    stage.go(1000)
    stage.only(0, 2)
    return stage.get(0) is None


def slot_with_the_cutoff_moves(stage) -> bool:
    compact_without_n2(stage)
    stage.only(0, 1, 3)
    stage.move(0, to=3, by=0)
    stage.go(2000)
    stage.only(2, 3)
    return stage.get(3) is None


def owner_in_the_compaction_has_missed_a_write(stage) -> bool:
    stage.only(1, 2)
    stage.put(1, b"kept")
    stage.only(0, 1)
    compact_now(stage, by=0, without=2)
    assert cutoffs(stage) == [0, 1]
    stage.only(0, 2)
    return stage.get(0) == b"kept"


def accept_arrives_after_the_compaction(stage) -> bool:
    """The accept would make a majority with n2, under a ballot that n0 counts as deleted."""
    stage.only(1, 2)
    stage.holds = is_accept
    stage.put(2, b"late")
    held, stage.held = stage.held, []
    stage.holds = lambda source, target, message: False
    stage.only(0, 1)
    compact_now(stage, by=0, without=2)
    stage.held = held
    stage.release()
    stage.only(1, 2)
    first = stage.get(1)
    stage.only(0, 2)
    return stage.get(0) == first


def owner_misses_the_cutoff(stage) -> bool:
    stage.put(0, b"old")
    stage.go(10)
    stage.only(0, 1)
    stage.do(0, Kind.DELETE)
    stage.holds = lambda source, target, message: isinstance(message, SetCutoff)
    stage.go(LONG_MS)
    stage.only(1, 2)
    return stage.get(1) is None


def votes_ignore_the_cutoff(patch) -> None:
    def vote(before, self, place, meta, *rest):
        return before(self, place, meta._replace(cutoff=b""), *rest)

    around(patch, Acceptor, "_vote", vote)
    BULK_BREAKS["a base below the cutoff is refused"](patch)


def replacements_keep_outdated_registers(patch) -> None:
    patch.setattr(Recovery, "drop_removed", lambda self: None)


def nothing_is_repaired(patch) -> None:
    patch.setattr(Compaction, "_differences", lambda self: [])


def nothing_is_promised(patch) -> None:
    patch.setattr(Acceptor, "promise_for_all", lambda *_: [])


def confirmations_are_not_awaited(patch) -> None:
    def on_peer(before, self, node, request, reply):
        return before(self, node, request, CutoffSet() if isinstance(request, SetCutoff) else reply)

    around(patch, Compaction, "on_peer", on_peer)


def a_majority_clears_the_cutoff(patch) -> None:
    def set_cutoff(before, self, request):
        return before(self, replace(request, has_all_owners=True))

    around(patch, Compactor, "_set_cutoff", set_cutoff)


@pytest.mark.parametrize(
    ("scenario", "bug"),
    [
        (owner_returns_while_another_is_away, votes_ignore_the_cutoff),
        (replacement_copies_the_outdated_value, replacements_keep_outdated_registers),
        (slot_with_the_cutoff_moves, votes_ignore_the_cutoff),
        (owner_in_the_compaction_has_missed_a_write, nothing_is_repaired),
        (accept_arrives_after_the_compaction, nothing_is_promised),
        (owner_misses_the_cutoff, confirmations_are_not_awaited),
    ],
    ids=lambda one: one.__name__,
)
def test_every_bug_injected_into_tombstone_compaction_is_detected(
    scenario, bug, stage, monkeypatch
) -> None:
    assert scenario(stage)
    assert stage.judged() == ""
    bug(monkeypatch)
    assert not scenario(Stage())


def test_returning_owner_drops_values_that_were_deleted_while_it_was_down(stage) -> None:
    compact_without_n2(stage)
    stage.only()
    stage.go(LONG_MS)
    assert holders(stage) == [] and cutoffs(stage) == []
    assert all(node.owner.tracked_keys == 0 for node in stage.nodes)


def test_recovering_acceptor_loses_no_key_if_tombstones_are_compacted_during_recovery(
    stage,
) -> None:
    for key in (b"m", b"n", b"o"):
        write(stage, key, Kind.PUT, bytes(6000))
    stage.holds = lambda source, target, message: (
        isinstance(message, RecoverRegisters) and message.after
    )
    stage.lose_disk(2)
    stage.go(600)
    stage.put(0, b"missing from the first page")
    compact_now(stage, by=0, without=2)
    assert cutoffs(stage) == [0, 1]
    stage.release()
    while not stage.nodes[2].owner.acceptor.voting:
        stage.go(10)
    stage.only(0, 2)
    assert stage.get(2) == b"missing from the first page"


def test_compaction_ballot_differs_from_ballots_that_its_node_used_before_a_restart(stage) -> None:
    stage.put(0, b"old")
    stage.do(0, Kind.DELETE)
    stage.go(10)
    stage.only(0, 2)
    stage.slow_disks = {0}
    stage.put(0, b"only at n2")
    stage.only(0, 1)
    stage.slow_disks = set()
    stage.lose_power(0)
    stage.nodes[2].stop(0)
    stage.go(LONG_MS)
    stage.nodes[2].start()
    assert cutoffs(stage) == [0, 1]
    stage.only(0, 2)
    assert len({stage.get(by) for by in (2, 0, 2, 0)}) == 1 and stage.judged() == ""


def test_other_owners_still_compact_tombstones_if_the_disk_of_one_owner_fails(stage) -> None:
    write(stage, b"other", Kind.PUT, b"value")
    stage.nodes[2].is_disk_bad = True
    stage.do(0, Kind.DELETE)
    stage.go(2 * LONG_MS)
    assert {0, 1}.isdisjoint(holders(stage)) and cutoffs(stage) == [0, 1]


def test_cutoff_of_an_idle_partition_is_cleared_although_an_owner_missed_a_recovery(
    monkeypatch,
) -> None:
    monkeypatch.setattr(gc, "ID_RETENTION_MS", RETENTION_MS)
    stage = Stage(n=5)
    stage.go(500)
    stage.only(0, 1, 2, 3)
    stage.lose_disk(1)
    stage.go(1000)
    compact_now(stage, by=0, without=4)
    assert cutoffs(stage) == [0, 1, 2, 3]
    assert stage.nodes[4].owner.acceptor.voting != stage.nodes[0].owner.acceptor.voting
    stage.only()
    stage.go(LONG_MS)
    assert cutoffs(stage) == []


def test_failing_compactions_are_retried_with_growing_pauses(stage, monkeypatch) -> None:
    compact_without_n2(stage)  # n2 counts as reachable, but never answers
    begun = []
    around(monkeypatch, Compactor, "begin", lambda begin, *args: begun.append(1) or begin(*args))
    stage.go(100 * RETENTION_MS)
    assert 2 < len(begun) < 2 * 20


def test_tombstone_compaction_runs_on_one_partition_at_a_time_after_a_down_replica_returns(
    monkeypatch,
) -> None:
    """Clearing rewrites most keys, so several at once would delay the clients' operations."""
    monkeypatch.setattr(gc, "ID_RETENTION_MS", RETENTION_MS)
    stage = Stage(partitions=4)
    node, running = stage.nodes[0], []
    stage.go(500)
    stage.only(0, 1)
    for partition in range(4):
        away = frozenset({stage.nodes[2].node})
        node.do(node.owner.route_local(node.owner.compactor.begin(partition, away)))
    stage.go(50)
    assert len(node.owner.acceptor.cutoffs) == 4

    def counted(begin, compactor, *args):
        running.append(len(compactor._running))
        return begin(compactor, *args)

    around(monkeypatch, Compactor, "begin", counted)
    stage.only()
    stage.go(LONG_MS)
    assert cutoffs(stage) == [] and len(running) >= 4 and max(running) == 0


def test_version_numbers_keep_increasing_after_a_compaction(stage) -> None:
    compact_without_n2(stage)
    stage.only(1, 2)
    stage.put(2, b"new", condition=0)
    assert stage.history[b"k"][-1][2][3] == 3


class Outages(World):
    """A random run with many deletes, and nodes that are down for longer than tombstones last."""

    weights = 5, 3, 4, 1
    pauses_ms = 0, 1, 100, 600, 1500

    def __init__(self, seed: int, n: int) -> None:
        super().__init__(seed, n, faults=0)
        rng, self.ends_at = self.rng, 8000
        for client in self.clients:
            client.left = 16
        kinds = [*rng.sample(FAULTS, 2), "outage", "outage"]
        for _ in range(rng.randint(3, 12)):
            fault = getattr(self, "fault_" + rng.choice(kinds))
            self.schedule(rng.uniform(5, self.ends_at), None, 0, fault, ())

    def fault_outage(self) -> None:
        """Stop a node for seconds. If too many are then down, another one returns at once."""
        ended = self.view.removals
        down = [node for node in self.nodes if not node.is_up and node.node not in ended]
        if node := self.one_that_runs():
            self.stop(node, 0, self.rng.uniform(1500, 5000))
            if down and len(down) >= self.copies // 2:
                self.start_again(down[0], down[0].starts)

    def ask(self, source, node, message, *more) -> None:
        if isinstance(message, SetCutoff):
            self.count["cleared" if message.has_all_owners else "cutoffs"] += 1
        super().ask(source, node, message, *more)


@pytest.mark.extended
@pytest.mark.parametrize("n", [3, 5])
def test_histories_with_long_outages_are_linearizable(n: int, seeds: range) -> None:
    count: Counter[str] = Counter()
    for seed in range(max(40, len(seeds) // 4)):
        world = Outages(seed, n)
        assert world.run() == "", f"seed {seed}"
        count += world.count
    assert count["cutoffs"] > 40 and count["cleared"] > 40 and count["undecided"] == 0


@pytest.mark.extended
@pytest.mark.parametrize("bug", [votes_ignore_the_cutoff, a_majority_clears_the_cutoff])
def test_random_simulations_detect_injected_compaction_bugs_that_revive_deleted_values(
    bug, monkeypatch
) -> None:
    bug(monkeypatch)
    assert any(Outages(seed, 3).run() for seed in range(200))
