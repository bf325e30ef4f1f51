"""Tests of predicted against observed staleness, in a simulated cluster with one slow node."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count, islice
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_ray.core.coordination.staleness import (
    Observation,
    ProbeCall,
    Probes,
    share_above,
    stale_reads,
)
from dynamo_ray.core.coordination.steps import TraceRecorder
from dynamo_ray.core.messages.messages import ClientGet, ClientPut, Merge
from dynamo_ray.process import runtime
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.network import LinkQuality
from dynamo_ray.sim.virtual.world import World

LATE_MS = 30.0
KEYS = 20
PROBES = 40 * KEYS


class Probing:
    """A simulated cluster where probes write through one coordinator and read through another."""

    def __init__(self, seed: int, late: str) -> None:
        self.world = World(seed)
        plan = Plan(nodes=5, partitions=16, link_quality=LinkQuality(split_share=0.0))
        self.cluster = SimCluster(self.world, plan)
        self._late = late
        self._chance = self.world.stream("probes")
        names = (b"key %d" % at for at in count())
        late_keys = (key for key in names if "n3" in self.cluster.owners(key)[1:])
        self._keys = list(islice(late_keys, KEYS))
        self._contexts = dict.fromkeys(self._keys, b"")

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the cluster, randomly delaying the copies sent to n3 or its acknowledgements."""
        original = NodeServer.on_message

        def on_message(
            server: NodeServer, connection: Any, call: int, kind: int, fields: list[Any]
        ) -> None:
            here = self.cluster.current_host()
            if kind != Merge.KIND or here.name != "n3":
                original(server, connection, call, kind, fields)
            elif self._late == "answers":
                original(server, self._slow(connection), call, kind, fields)
            else:
                self._later(partial(original, server, connection, call, kind, fields))

        with pytest.MonkeyPatch.context() as patch, self.cluster.running():
            patch.setattr(NodeServer, "on_message", on_message)
            self.cluster.start()
            self.world.run(0.5)
            yield

    def _later(self, act: Callable[[], None]) -> None:
        delay_s = self._chance.random() * LATE_MS / 1000
        self.world.after(delay_s, self.world.current, act)

    def _slow(self, connection: Any) -> Any:
        """Return a wrapper of the connection that sends each reply after a random delay."""

        def reply(*answer: Any) -> None:
            self._later(partial(connection.reply, *answer))

        return SimpleNamespace(role=connection.role, reply=reply)

    def probe(self, turn: int, into: Probes) -> None:
        """Run one put and one get, and record each owner's reply so that any R can be evaluated."""
        key, put_id = self._keys[turn % KEYS], turn.to_bytes(16, "big")
        put = ClientPut([key], [b"%d" % turn], [self._contexts[key]], [put_id], [0])
        began = self.world.now
        writing = self._ask(0, put, lambda reply: self._contexts.update({key: reply.contexts[0]}))
        self.world.run(self._chance.random() * 1.5 * LATE_MS / 1000)
        later_ms = (self.world.now - began) * 1000
        reading = self._ask(1, ClientGet([key]))
        self.world.run(2 * LATE_MS / 1000)
        assert writing.is_over and reading.is_over
        copies = self._calls(writing, 0.0, ("mint", "merge"))
        into.add(copies, self._calls(reading, later_ms, ("fetch",)))

    def _ask(self, number: int, message: Any, on_reply=lambda reply: None) -> TraceRecorder:
        host = self.cluster.coordinators[number]
        assert host.server is not None
        now = host.call_inside(runtime.monotonic)
        steps = TraceRecorder(now)
        host.call_inside(host.server.ordinary.ask, message, now + 1.0, on_reply, None, steps)
        return steps

    def _calls(
        self, steps: TraceRecorder, later_ms: float, kinds: tuple[str, ...]
    ) -> list[ProbeCall]:
        names = {node.id: node.name for node in self.cluster.nodes}
        calls = [
            one for one in steps.to_dict(names.__getitem__, 0.0)["calls"] if one["asks"] in kinds
        ]
        return [
            ProbeCall(
                one["node"],
                later_ms + one["from_ms"],
                later_ms + one["until_ms"],
                one.get("behind", 0) > 0,
            )
            for one in calls
        ]


def missed(observations: list[Observation], w: int, r: int) -> tuple[float, list[float]]:
    """Return the share of reads that missed an acknowledged write, and the ages of the writes."""
    after = [one for one in observations if 0 <= one.age(w) < LATE_MS]
    return sum(one.is_missed(r) for one in after) / len(after), [one.age(w) for one in after]


@pytest.mark.extended
def test_predicted_staleness_matches_the_observed_staleness() -> None:
    """A prediction from half of the probes matches the stale reads seen by the other half."""
    probing, first, second = Probing(1, "copies"), Probes(), Probes()
    with probing.running():
        for turn in range(PROBES):
            probing.probe(turn, (first, second)[turn // KEYS % 2])
    found = first.misses()
    for pair in ((1, 1), (2, 1)):
        share, ages = missed(second.observations, *pair)
        predicted = sum(share_above(found[pair], age) for age in ages) / len(ages)
        assert predicted == pytest.approx(share, abs=0.05) and share > 0.1, pair
    for pair in ((1, 3), (2, 2), (3, 1)):
        assert missed(second.observations, *pair)[0] == share_above(found[pair], 0.0) == 0.0


@pytest.mark.extended
def test_staleness_probe_reports_no_stale_reads_if_only_write_acknowledgements_are_slow() -> None:
    """Slow acknowledgements lengthen round trips as slow copies do, but cause no stale reads."""
    probing, probes = Probing(1, "answers"), Probes()
    with probing.running():
        for turn in range(PROBES // 4):
            probing.probe(turn, probes)
    misses, reads = stale_reads(probes.observations, (1, 1), 5.0, LATE_MS)
    assert misses == 0 and reads > 50
    assert share_above(probes.misses()[1, 1], 5.0) == 0.0
