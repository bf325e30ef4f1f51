"""The events of a large cluster's day, one right after another, under skewed load."""

import asyncio
from collections import Counter
from dataclasses import replace
from itertools import accumulate, count
from math import ceil
from tempfile import TemporaryDirectory

from dynamo_ray.admin import backup
from dynamo_ray.core.membership.machines import partitions_for
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.versions.version import decode, values
from dynamo_ray.sim.black_box.calls import OK, Get, by_key
from dynamo_ray.sim.faults import rolling_restart
from dynamo_ray.sim.faults.nemesis import inject
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.network import LinkQuality
from dynamo_ray.sim.virtual.patching import Patches
from dynamo_ray.sim.workloads.long import LongRun
from dynamo_ray.storage.archive import read_file
from dynamo_ray.wire.keys import client_credentials, client_token

CLIENTS, READERS = 3, 10  # each client also has one writer
KEYS_PER_MACHINE, SKEW = 20, 0.99
HOT_S, HOT_SHARE = 4, 0.7
WAVE_S, RUSH_EVERY = 1.0, 8  # a client routes by key for ten seconds after a rush
LIMIT_S = 120.0
EVENTS = "restart", "grow", "back_up", "lose_zone", "remove_tombstones"


def day_plan(machines: int) -> Plan:
    return Plan(
        nodes=machines,
        coordinators=3 * ceil(machines / 10),  # connections take most of the time
        newcomers=ceil(machines / 10),
        zones=3,
        spread=True,
        partitions=partitions_for(machines, 1),
        keys=0,
        clients=0,
        link_quality=LinkQuality(delay_us=20, tail_us=400),
        sync_us=500,
        native=True,
        inline_serving=True,
        # With these, tombstones leave within the run, and pings do not take most of its time.
        timeout_max_s=1.0,
        linger_s=0.5,
        heartbeat_s=0.5,
        suspect_s=2.5,
        tick_s=0.25,
    )


class Day(LongRun):
    """`counts` shows that the run has reached what it is meant to test."""

    def __init__(self, seed: int, machines: int, events=EVENTS) -> None:
        super().__init__(seed, day_plan(machines), 0, events)
        self.counts = Counter[str]()
        self._ranks = range(KEYS_PER_MACHINE * machines)
        self._weights = [*accumulate((rank + 1) ** -SKEW for rank in self._ranks)]

    def work(self) -> None:
        self._operator = self._connected("operator")
        self._start_load()
        for event in self._kinds:
            self.world.run(1)
            self.nemesis.injected.append((self.cluster.now_us, Fault(event, "")))
            print(f"{self.world.now:.0f} s: {event}", flush=True)
            getattr(self, event)()
            self._until(lambda: self.cluster.is_connected() and self._is_healthy(), "health")

    def heal(self) -> None:
        super().heal()
        keys = [*by_key(self.calls().puts)]
        # The first read brings the duplicates of resent puts together.
        self._run(lambda client: self.programs.read(client, "operator", keys, 3, True))
        self.world.run(1)
        self._run(lambda client: self.programs.read(client, "operator", keys, 3, True, True))

    def _until(self, is_done, what: str) -> None:
        limit = self.world.now + LIMIT_S
        while not is_done():
            assert self.world.now < limit, f"no {what} after {self.nemesis.injected[-1]}"
            self.world.run(0.23)  # out of step with the waves

    # ---- the events

    def restart(self) -> None:
        patches = self.enter_context(Patches())
        patches.set(rolling_restart, POLL_S=0.9)  # each poll asks all members

        @patches.wrap(rolling_restart, "restart_group")
        def counted(original, waiting, *rest):
            group = original(waiting, *rest)
            self.counts |= {f"{waiting[0].role}s restarting together": len(group)}
            return group

        self.cluster.rolling_restart.begin()
        self._until(lambda: self.cluster.rolling_restart.is_done, "end")

    def grow(self) -> None:
        cluster, new = self.cluster, [*self.cluster.newcomers]
        for _ in new:
            assert inject(cluster, Fault("join", ""))
        self._until(lambda: all(one.has_record and one.replica.owned for one in new), "transfer")

    def back_up(self) -> None:
        """Make a backup, and give its contents to the checkers as a strict read of every key."""
        where, began = self.enter_context(TemporaryDirectory()), self.cluster.now_us
        token = client_credentials(client_token(self.cluster.secret))
        made = self._run(lambda one: backup.create(one.session, token, where, "0", lambda *_: None))
        folder, manifest = backup.opened(f"{where}/{made.name}")
        saved = dict.fromkeys(by_key(self.calls().puts), frozenset())
        for partition in manifest.files:
            rows = read_file(folder, manifest, partition)
            for key, state in zip(rows.keys, rows.states, strict=True):
                saved[key] = frozenset(values(decode(state)))
        self.counts["values in the backup"] = sum(map(len, saved.values()))
        read = Get("the backup", b"", began, self.cluster.now_us, OK)
        self.calls().gets += [replace(read, key=key, values=one) for key, one in saved.items()]

    def lose_zone(self) -> None:
        """Silence a client's zone, kill its members, and start them again with their disks."""
        cluster, zone = self.cluster, self.clients[0].client.session.channels._locality.zone
        names = [one.name for one in cluster.view().records.values() if one.zone == zone]
        for name in names:
            inject(cluster, Fault("pause", name))
        self.world.run(2 * self.plan.suspect_s)
        self.counts["hints"] = sum(len(node.replica.hints) for node in cluster.nodes)
        self._during([Fault("crash", name) for name in names], 1)

    def remove_tombstones(self) -> None:
        """Wait until no node has a trace of the sessions that ended after the backup."""
        since = self.nemesis.injected[-2][0]
        ended = {
            key: partition_of(key, self.plan.partitions)
            for key, puts in by_key(self.calls().puts).items()
            if key.startswith(b"session") and puts[0].began > since and puts[-1].value is None
        }

        def is_done() -> bool:
            maps = [node.replica.maps for node in self.cluster.nodes]
            return not any(key in one[at] for key, at in ended.items() for one in maps)

        self._until(is_done, "end")
        self.counts["tombstones seen to leave"] = len(ended)

    # ---- the load

    def _start_load(self) -> None:
        self.programs.add_keys("k", 16)
        for number in range(CLIENTS):
            self.clients.append(worker := self._connected(f"client{number + 1}"))
            for program in self._waves, self._sessions, self.programs.overwrite:
                work = program(worker.client, worker.name)
                self._tasks.append(self.world.start(worker.process, work))

    async def _think(self) -> None:
        await asyncio.sleep(0.4 * self._rng.random())

    async def _sessions(self, client, who: str) -> None:
        for number in count():
            for is_delete in False, True:
                key = f"session:{who}:{number}".encode()
                await self.programs.write(client, who, [key], True, is_delete)
                await self._think()
            if self.programs.is_over:
                return

    async def _waves(self, client, who: str) -> None:
        """Call at the same moments as the other clients, so that few calls give many overlaps."""
        rush = self.plan.busy_rate * self.plan.coordinators // self.plan.zones // READERS + 1
        for wave in count():
            await asyncio.sleep(WAVE_S - self.world.now % WAVE_S)
            if self.programs.is_over:
                return
            calls = 5 if wave % RUSH_EVERY else 5 + rush
            await asyncio.gather(
                *(self._read_some(client, who, calls) for _ in range(READERS)),
                self._write_some(client, who, calls // 2),
            )
            self.counts["waves"] += 1
            self.counts["waves routed by key"] += client.session.channels.routes_by_key

    async def _read_some(self, client, who: str, calls: int) -> None:
        for _ in range(calls):
            await self.programs.read(client, who, [self._key()], strict=self._rng.random() < 0.6)

    async def _write_some(self, client, who: str, calls: int) -> None:
        rng, programs = self._rng, self.programs
        for _ in range(calls):
            key = self._key()
            context = rng.choice([None, *programs.contexts.get(key, ())[-1:]])
            await programs.write(
                client, who, [key], rng.random() < 0.6, rng.random() < 0.2, context
            )
            await programs.read(client, who, [key], strict=True)

    def _key(self) -> bytes:
        # The checkers' time grows with a key's reads times its writes, so the hottest key changes.
        if self._rng.random() < HOT_SHARE:
            return b"hot:%d" % (self.world.now // HOT_S)
        return b"item:%d" % self._rng.choices(self._ranks, cum_weights=self._weights)[0]
