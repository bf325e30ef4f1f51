"""Derives the parameters of a simulated run from its seed: cluster, workload and kinds of faults.

This is swarm testing: each seed enables a random subset of the faults, because enabling all of them
at once hides some bugs. 70 % of the runs are short and use only one or two keys, because high
contention exposes causality bugs fastest. Half of all seeds have the quorums and timings that ship.

Except in the workload `exact`, those seeds mostly have four or five nodes. In most of them, faults
come one after another (faults/episodes.py): one machine fails, a disk stalls, the network is
partitioned in half, or nodes miss writes and cannot catch up. Each such run ends with a node's
outage, and in half of them a few keys fill the hints. In `mixed`, the programs of
workloads/default_calls.py meet those faults with up to 400 keys at once. Of all checkers, only
those of the promises and of the mints look at the keys of these programs.

Plans also combine faults on purpose:

- A link is cut just long enough for a put to be hedged, with the timings that ship.
- A node serves before it can catch up, or nodes change while requests cross slow links.
- A node is replaced while it is cut off and tombstones leave.
- Stand-ins cannot deliver their hints while backups are made and tombstones are due
  (faults/hints.py).
- Many callers of one client read a key that another client writes (workloads/hot_keys.py).

Half of the seeds that can damage files read them in parts of 1 KiB, and most of those recover in
several passes. There, the fault `unreadable` hits one place in a file.

Some plans have a rolling restart of all members. In `mixed`, clients work throughout it, and even a
small cluster may restart in groups.

In a quarter of the plans, members run every tick, even when they are idle (checkers/ticks.py).
"""

from dataclasses import dataclass, replace
from random import Random

from dynamo_ray.core.client.locality import BUSY_RATE
from dynamo_ray.core.exact.content import ID_RETENTION_MS
from dynamo_ray.core.exact.gc import BUSY_OPERATIONS
from dynamo_ray.core.settings import Limits, Settings, Times
from dynamo_ray.core.versions.digests import DIGEST_ABOVE
from dynamo_ray.core.versions.mint import MAX_EXTRA_DOTS
from dynamo_ray.sim.virtual.network import DEFAULT_LINKS, LinkQuality
from dynamo_ray.sim.virtual.times import MILLISECOND
from dynamo_ray.sim.virtual.world import World

# "crowded", "stall" and "sides" are not listed, because `draw_plan` enables them separately.
FAULTS = (
    *("crash", "coordinator", "stop", "pause", "busy"),
    *("cut", "split", "reset", "full", "point"),
)
# Faults that damage files. Random plans enable them only with `real_storage`.
DISK_FAULTS = ("flip", "unreadable", "fsync", "wipe")
# Membership changes. Each seed enables a random subset of them.
CHANGES = ("join", "leave", "replace", "oust")
# The fraction of seeds that use each feature. The feature has no effect on the other seeds.
EXACT_SHARE = 0.4
REDIS_SHARE = 0.5  # of the seeds with exact keys
PREFIX_SHARE = 0.35
EMBEDDED_SHARE = 0.25
ROLLING_SHARE = 0.15
GROUP_SHARE = 0.6  # of the rolling restarts without episodes
SPREAD_SHARE = 0.25
OLD_DISK_SHARE = 0.2
SESSION_SHARE = 0.5
LATE_SHARE = 0.25
CUT_OFF_SHARE = 0.4  # of the seeds in which tombstones are removed
STALE_RING_SHARE = 0.25  # of the seeds without episodes
HINT_SHARE = 0.2  # of the seeds with other settings than the shipped ones
READER_SHARE = 0.25  # of the seeds without episodes, which allow no further slow link
CLOCK_SHARE = 0.25
PASS_SHARE = 0.5  # of the seeds with `real_storage`
STALL_SHARE = SIDES_SHARE = 0.2
EPISODE_SHARE = 0.7  # of the seeds with the shipped settings
EPISODES = "machine", "machine", "stall", "sides", "missed writes"
SNAPSHOT_S = 0.7
RESTART_US = 600 * MILLISECOND  # about what a rolling restart takes for each member
DURABILITIES = ("written", "synced", "synced", "synced", "synced", "memory")
LOGGED = ("written", "synced", "synced")  # for plans in which a crash may lose nothing
STYLES = ("mixed", "set", "cart", "blind", "concurrent")


@dataclass(frozen=True, slots=True)
class Plan:
    nodes: int = 3
    zones: int = 1
    coordinators: int = 2
    n: int = 3
    r: int = 2
    w: int = 2
    partitions: int = 4
    durability: str = "synced"
    keys: int = 1
    styles: tuple[str, ...] = ("mixed",)
    clients: int = 2
    operations: int = 8
    think_us: int = 100 * MILLISECOND
    timeout_ms: int = 1000
    repeats: int = 1
    strict_share: float = 0.3
    odd_quorums: float = 0.2
    context_share: float = 0.5
    delete_share: float = 0.15
    many_share: float = 0.1
    ttl_share: float = 0.0
    link_quality: LinkQuality = DEFAULT_LINKS
    skew_ms: int = 0
    append_us: int = 100
    sync_us: int = 2000
    faults: frozenset[str] = frozenset()
    fault_count: int = 4
    down_us: int = 1000 * MILLISECOND
    real_storage: bool = False
    """If True, nodes take frequent snapshots and use short log segments, for faults to damage."""
    native: bool = False
    inline_serving: bool = False
    """If True, C code serves requests straight from the sockets, bypassing asyncio callbacks."""
    all_ticks: bool = False  # members leave out none, and checkers/ticks.py checks each
    embedded: int = 0
    """The number of clients in each workload that coordinate their own requests (Dynamo §6.4)."""
    hint_bytes: int = 1024 * 1024 * 1024
    sibling_bytes: int = 8 * 1024 * 1024
    heartbeat_s: float = 0.1
    suspect_s: float = 0.6
    tick_s: float = 0.1
    sync_s: float = 1.0
    timeout_max_s: float = 2.0
    linger_s: float = 2.0
    purge_s: float = 3600.0
    grace_s: float = 864_000.0
    repair_s: float = 600.0
    newcomers: int = 0
    exact_clients: int = 0
    exact_keys: int = 1
    exact_ttl_share: float = 0.0
    tombstone_ms: int = ID_RETENTION_MS
    """The retention of a linearizable key's tombstone. The default outlasts most runs."""
    prefix_clients: int = 0
    rolling_restart: bool = False
    """If True, all members restart in turn during the run (faults/rolling_restart.py)."""
    redis_clients: int = 0
    """The number of simulated Redis clients. They use the run's linearizable keys."""
    redis_readers: int = 0
    """The number of further Redis clients, which read the keys that yet another one pipelines."""
    shared_clients: int = 0
    shared_kinds: tuple[str, ...] = ("set",)
    """The type of each CRDT in the run: set, dict or flag. Most calls use the first CRDT."""
    burst_share: float = 0.0
    """The probability that a CRDT client makes several calls at once, which it can batch."""
    siblings: int = Limits().siblings
    compaction_period: int | None = None
    small_bytes: int | None = None
    first_seen_clients: int = 0
    first_seen_damage: bool = False
    """If True, a client deletes or corrupts a key that stores a `first_seen` deduplication set."""
    spread: bool = False
    """If True, each node has its own machine, and each coordinator runs on one of these."""
    busy_rate: int = BUSY_RATE
    """The request rate above which a client picks a coordinator near the key's replicas."""
    follows: bool = False
    """If True, nodes are added and removed as simulated Ray machines come and go (sim/ray.py)."""
    busy_operations: int = BUSY_OPERATIONS
    """The rate of exact operations from which a node collects garbage as a busy node does."""
    old_disks: int = 0
    """The number of volume snapshots from which a node is later rebooted."""
    sessions: int = 0
    """The number of further keys, each of which is put once and replaced once, without contexts."""
    wrong_clocks: int = 0
    """The number of times that one member's clock is set wrong, or its machine stops."""
    late_links: int = 0
    """The number of puts during which a link is just late enough for them to be hedged."""
    slow_return: bool = False
    """If True, a node that was cut off serves coordinators for a while before it can catch up."""
    cut_off_oust: bool = False
    """If True, a node is cut off, is replaced, and returns after tombstones may have left."""
    digest_above: int = DIGEST_ABOVE
    """The size above which nodes send digests of states. Simulated states have about 110 bytes."""
    extra_dots: int = MAX_EXTRA_DOTS
    """The number of extra dots above which Python code shortens a context. Runs reach only few."""
    episodes: tuple[str, ...] = ()
    """Faults that come one after another, with healthy times between them (faults/episodes.py)."""
    batch_keys: int = 0
    """The largest batch of the programs that use default options, or 0 if there are none."""
    short_segments: bool = False
    """If True, log segments end often, so that appends wait for fsyncs at any durability."""
    stale_rings: bool = False
    """If True, nodes change while the coordinators' links are slow, with requests under way."""
    readers: int = 0
    """The number of callers in one client that read the same keys at once."""
    group_restarts: bool = False
    """If True, up to half of the members restart together, however few they are."""
    undelivered_hints: bool = False
    """If True, stand-ins keep old values while backups and removals run (faults/hints.py)."""
    keys_per_pass: int | None = None
    """If set, a recovery reads files in small parts, and has room for so many keys in a pass.

    The fault "unreadable" then hits one sector instead of a whole file.
    """

    @property
    def machines(self) -> dict[str, str]:
        """The node on whose machine each coordinator runs, unless it has its own."""
        count = self.coordinators if self.spread else 0
        return {f"c{i + 1}": f"n{i % self.nodes + 1}" for i in range(count)}

    @property
    def is_shipped(self) -> bool:
        """True if the quorums and timings are the default ones, and there are stand-ins."""
        return self == with_shipped_settings(self)

    @property
    def can_lose_machine(self) -> bool:
        """True if calls have enough members and time to go around any one machine."""
        has_members = max(self.r, self.w) < self.n and self.coordinators > 1
        has_time = (
            self.timeout_ms >= 1000 * Times().timeout_s and self.suspect_s <= Times().suspect_s
        )
        return has_members and has_time

    @property
    def changes(self) -> bool:
        return self.follows or self.newcomers > 0 or bool(self.faults.intersection(CHANGES))

    @property
    def work_us(self) -> int:
        """The duration of a client's workload in µs if all of its operations time out."""
        longest_ms = max(self.timeout_ms, int(self.timeout_max_s * 1000)) * (self.repeats + 1)
        return self.operations * (longest_ms * 1000 + self.think_us)

    @property
    def reaps(self) -> bool:
        return self.grace_s < 60

    @property
    def repairs(self) -> bool:
        return self.repair_s < 60

    def settings(self) -> Settings:
        times = Times(
            timeout_s=self.timeout_ms / 1000,
            timeout_max_s=max(self.timeout_max_s, self.timeout_ms / 1000),
            heartbeat_s=self.heartbeat_s,
            suspect_s=self.suspect_s,
            tick_s=self.tick_s,
            sync_s=self.sync_s,
            linger_s=self.linger_s,
            purge_s=self.purge_s,
            grace_s=self.grace_s,
            repair_s=self.repair_s,
            snapshot_s=SNAPSHOT_S if self.real_storage else Times().snapshot_s,
        )
        limits = Limits(
            hint_bytes=self.hint_bytes,
            sibling_bytes=self.sibling_bytes,
            siblings=self.siblings,
            value_bytes=min(1024 * 1024, self.sibling_bytes),
        )
        return Settings(
            n=self.n,
            r=self.r,
            w=self.w,
            partitions=self.partitions,
            durability=self.durability,
            limits=limits,
            times=times,
        )


def draw_plan(world: World) -> Plan:
    plan, rng = _with_any_settings(world), world.stream("outages")
    if has_shipped_settings(world.seed):
        plan = with_shipped_settings(replace(plan, nodes=rng.choice((4, 4, 5))))
        plan = replace(plan, coordinators=rng.choice((2, 2, 3)), cut_off_oust=False)
        if rng.random() < EPISODE_SHARE:
            return _with_episodes(plan, rng)
        # With these timings, calls that time out one after another would make a run expensive.
        plan = replace(plan, operations=min(plan.operations, 16), repeats=min(plan.repeats, 1))
    if rng.random() < STALL_SHARE:
        plan = replace(plan, faults=plan.faults | {"stall"}, short_segments=True)
    if rng.random() < SIDES_SHARE and plan.nodes > 3:
        plan = replace(plan, faults=plan.faults | {"sides"})
    return plan


def draw_mixed_plan(world: World) -> Plan:
    """Return the plan of the workload `mixed`. The other workloads adapt that of `draw_plan`."""
    plan = draw_plan(world)
    is_suited = plan.n > 2 and not (plan.episodes or plan.reaps)
    if is_suited and world.stream("stale rings").random() < STALE_RING_SHARE:
        plan = _with_stale_rings(plan)
    elif not has_shipped_settings(world.seed) and not plan.rolling_restart:
        if (hints := world.stream("hints")).random() < HINT_SHARE:
            plan = _with_undelivered_hints(plan, hints)
    if plan.rolling_restart and not plan.episodes:
        if world.stream("groups").random() < GROUP_SHARE:
            plan = _with_group_restarts(plan)
    readers, routes_by_key = world.stream("readers"), plan.spread and plan.busy_rate < BUSY_RATE
    if (readers.random() < READER_SHARE or routes_by_key) and not plan.episodes:
        plan = replace(plan, readers=readers.randint(4, 8))
    if plan.rolling_restart:  # the clients must outlast it
        think_us = RESTART_US * (plan.nodes + plan.coordinators) // plan.operations
        plan = replace(plan, think_us=max(plan.think_us, think_us))
    return plan


def _with_group_restarts(plan: Plan) -> Plan:
    """Return a plan in which some nodes share no partition, if a few nodes allow that."""
    nodes = max(plan.nodes, 2 * plan.n) if plan.n <= 3 else plan.nodes
    plan = replace(plan, group_restarts=True, nodes=nodes, partitions=2, coordinators=4)
    # With so many members, a long run would be expensive.
    return replace(_with_steady_links(plan), operations=min(plan.operations, 15))


def _with_steady_links(plan: Plan) -> Plan:
    return replace(plan, link_quality=replace(plan.link_quality, slow_share=0.0, loss=0.0))


def _with_undelivered_hints(plan: Plan, rng: Random) -> Plan:
    n = rng.choice((2, 3))
    # Other faults often stop the removal, or let the hints through.
    faults = plan.faults if rng.random() < 0.3 else frozenset()
    return replace(
        with_tombstone_removal(_with_steady_links(plan), rng),
        undelivered_hints=True,
        nodes=n + 2,
        coordinators=min(plan.coordinators, 2),
        n=n,
        r=n - 1,
        w=2,
        operations=min(plan.operations, 15),
        suspect_s=0.3,
        heartbeat_s=0.1,
        hint_bytes=Limits().hint_bytes,
        skew_ms=min(plan.skew_ms, 50),
        faults=faults,
        slow_return=False,
        cut_off_oust=False,
    )


def _with_stale_rings(plan: Plan) -> Plan:
    return replace(
        plan,
        # A put must wait for all owners to be still open once one of them has been replaced.
        odd_quorums=1.0,
        strict_share=max(plan.strict_share, 0.7),
        timeout_ms=max(plan.timeout_ms, 2000),
        append_us=50,
        sync_us=500,
        link_quality=LinkQuality(100, 50, kept_by_cut=1.0),
        faults=plan.faults.difference(CHANGES),
        stale_rings=True,
        newcomers=max(2, plan.newcomers),
        operations=min(plan.operations, 10),
        # A batch is split only if its keys have the same owners in different partitions.
        partitions=16,
        keys=12,
        styles=("mixed",) * 12,
        many_share=0.7,
        exact_clients=max(1, plan.exact_clients),
    )


def has_shipped_settings(seed: int) -> bool:
    # This is one seed of each pair, but not every second, which one of two jobs would get.
    return seed.bit_count() % 2 == 0


def with_shipped_settings(plan: Plan) -> Plan:
    """Return `plan` with the default quorums and timings, and enough nodes for a stand-in."""
    settings, times = Settings(), Times()
    return replace(
        plan,
        nodes=max(plan.nodes, settings.n + 1),
        n=settings.n,
        r=settings.r,
        w=settings.w,
        timeout_ms=int(1000 * times.timeout_s),
        timeout_max_s=times.timeout_max_s,
        heartbeat_s=times.heartbeat_s,
        suspect_s=times.suspect_s,
        tick_s=times.tick_s,
        sync_s=times.sync_s,
        linger_s=times.linger_s,
        purge_s=times.purge_s,
        grace_s=times.grace_s,
        repair_s=times.repair_s,
        real_storage=False,  # which would change `times.snapshot_s`
        short_segments=plan.short_segments or plan.real_storage,
    )


def _with_episodes(plan: Plan, rng: Random) -> Plan:
    """Return a plan in which nothing but its episodes is faulty, so that little is excused."""
    episodes = (*rng.sample(EPISODES, 3), "outage")
    return replace(
        plan,
        episodes=episodes,
        batch_keys=rng.choice((200, 300, 400)),
        # With more partitions, no node would get a large part of a batch.
        partitions=rng.choice((2, 4, 4, 8)),
        durability=rng.choice(DURABILITIES),
        short_segments="stall" in episodes,
        hint_bytes=rng.choice((2000, Limits().hint_bytes)),
        sibling_bytes=Limits().sibling_bytes,
        spread=rng.random() < 0.6,
        operations=min(plan.operations, 10),
        think_us=500 * MILLISECOND,
        repeats=0,
        strict_share=min(plan.strict_share, 0.3),
        link_quality=LinkQuality(100, 50, kept_by_cut=plan.link_quality.kept_by_cut),
        skew_ms=min(plan.skew_ms, 50),
        append_us=50,
        sync_us=500,
        faults=frozenset(),
        newcomers=0,
        old_disks=0,
        sessions=0,
        wrong_clocks=0,
        late_links=0,
        slow_return=False,
    )


def _with_any_settings(world: World) -> Plan:
    plan = _random_base_plan(world.stream("settings"))
    plan = replace(plan, native=world.stream("lane").random() < 0.5)
    plan = replace(plan, inline_serving=plan.native and world.stream("leases").random() < 0.7)
    plan = replace(plan, all_ticks=world.stream("ticks").random() < 0.25)
    exact = world.stream("exact")
    if exact.random() < EXACT_SHARE:
        plan = with_exact_keys(plan, exact)
        redis = world.stream("redis")
        if redis.random() < REDIS_SHARE:
            plan = replace(plan, redis_clients=redis.randint(2, 5))
            plan = replace(plan, redis_readers=redis.choice((0, 2)))
    if not plan.redis_clients:  # WATCH needs a tombstone to outlast the transaction
        tombstone_ms = world.stream("tombstones").choice((100, 400, ID_RETENTION_MS))
        plan = replace(plan, tombstone_ms=tombstone_ms)
    prefixes = world.stream("prefixes")
    if prefixes.random() < PREFIX_SHARE:
        more = prefixes.choice((0, 1, 3, 8))
        plan = replace(plan, prefix_clients=prefixes.randint(1, 2), keys=plan.keys + more)
    embedded = world.stream("embedded")
    if embedded.random() < EMBEDDED_SHARE:
        plan = replace(plan, embedded=embedded.randint(1, plan.clients))
    plan = replace(plan, rolling_restart=world.stream("rolling restart").random() < ROLLING_SHARE)
    spread = world.stream("spread")
    if spread.random() < SPREAD_SHARE:
        busy_rate = spread.choice((0, 0, 2, BUSY_RATE))
        plan = replace(plan, spread=True, coordinators=plan.nodes, busy_rate=busy_rate)
    garbage = world.stream("garbage")
    if plan.reaps and garbage.random() < 0.5:  # keys leave before `grace_s`, unless backed up
        think_us = garbage.choice((150, 400)) * MILLISECOND
        plan = replace(plan, grace_s=8.0, think_us=think_us, skew_ms=garbage.choice((0, 50)))
        plan = replace(plan, ttl_share=garbage.choice((0.0, 0.5, 1.0)))
    old_disks = world.stream("old disks")
    if old_disks.random() < OLD_DISK_SHARE:
        plan = replace(plan, old_disks=old_disks.randint(1, 2))
    sessions = world.stream("sessions")
    if sessions.random() < SESSION_SHARE:
        plan = replace(plan, sessions=16, slow_return=sessions.random() < 0.5)
    plan = replace(plan, digest_above=world.stream("digests").choice((1, 150, *[DIGEST_ABOVE] * 3)))
    plan = replace(
        plan, extra_dots=world.stream("extra dots").choice((0, 1, *[MAX_EXTRA_DOTS] * 2))
    )
    passes = world.stream("passes")
    if plan.real_storage and passes.random() < PASS_SHARE:
        plan = replace(plan, keys_per_pass=passes.choice((0, 2, 1000)))
    plan = _with_rare_faults(plan, world.stream("rare faults"))
    if world.stream("room").random() < 0.2:
        return replace(plan, faults=plan.faults | {"crowded"}, fault_count=plan.fault_count + 2)
    return plan


def _with_rare_faults(plan: Plan, rng: Random) -> Plan:
    if rng.random() < LATE_SHARE:
        plan = replace(plan, late_links=rng.randint(2, 8))
    if rng.random() < CUT_OFF_SHARE and plan.reaps and plan.n > 1:
        plan = replace(plan, cut_off_oust=True, newcomers=max(1, plan.newcomers))
    if rng.random() < CLOCK_SHARE and plan.nodes > 2:
        # Lifetimes are promised only while most clocks are within half a second of each other.
        plan = replace(plan, wrong_clocks=rng.randint(1, 2), skew_ms=min(plan.skew_ms, 200))
        plan = replace(plan, ttl_share=max(plan.ttl_share, 0.3), exact_ttl_share=0.3)
    return plan


def with_exact_keys(plan: Plan, rng: Random) -> Plan:
    return replace(
        plan,
        exact_clients=rng.randint(1, 4),
        exact_keys=rng.choice((1, 1, 2, 4)),
        exact_ttl_share=rng.choice((0.0, 0.0, 0.3)),
    )


def _random_base_plan(rng: Random) -> Plan:
    small = rng.random() < 0.7
    n = rng.choice((1, 2, 3, 3, 3, 3, 4, 5))
    nodes = min(7, n + rng.choice((0, 0, 1, 1, 2, 3)))
    keys = rng.randint(1, 2) if small else rng.randint(2, 6)
    durability = rng.choice(DURABILITIES)
    faults = {name for name in FAULTS if rng.random() < 0.4}
    if rng.random() < (0.5 if durability == "synced" else 0.15):
        faults.add("power")  # may lose writes unless durability is `synced`; all other rules hold
    real_storage = rng.random() < 0.25
    if real_storage:
        faults.update(name for name in DISK_FAULTS if rng.random() < 0.35)
    plan = Plan(
        nodes=nodes,
        zones=rng.choice((1, 1, 2, 3)),
        coordinators=rng.choice((1, 2, 2, 3)),
        n=n,
        r=rng.randint(1, n),
        w=rng.randint(1, n),
        partitions=rng.choice((1, 2, 4, 8)),
        durability=durability,
        keys=keys,
        styles=tuple(rng.choice(STYLES) for _ in range(keys)),
        clients=rng.randint(2, 4),
        operations=rng.randint(5, 15) if small else rng.randint(10, 30),
        think_us=rng.choice((5, 20, 60, 150)) * MILLISECOND,
        timeout_ms=rng.choice((300, 700, 1000, 1500)),
        repeats=rng.randint(0, 2),
        strict_share=rng.choice((0.0, 0.3, 1.0)),
        odd_quorums=rng.choice((0.0, 0.3)),
        context_share=rng.choice((0.2, 0.5, 0.9)),
        delete_share=rng.choice((0.0, 0.15, 0.4)),
        many_share=rng.choice((0.0, 0.2)),
        ttl_share=rng.choice((0.0, 0.0, 0.2)),
        link_quality=draw_link_quality(rng),
        skew_ms=rng.choice((0, 50, 5_000, 3_600_000)),
        append_us=rng.choice((50, 500, 20_000)),
        sync_us=rng.choice((500, 5_000, 60_000)),
        faults=frozenset(faults),
        fault_count=rng.randint(2, 8),
        down_us=rng.choice((50, 400, 1500, 4000)) * MILLISECOND,
        real_storage=real_storage,
        hint_bytes=rng.choice((1, 400, 1024 * 1024, 1024 * 1024)),
        sibling_bytes=rng.choice((400, 1200, 8 * 1024 * 1024, 8 * 1024 * 1024)),
        suspect_s=(suspect_s := rng.choice((0.3, 0.6, 1.5))),
        heartbeat_s=suspect_s / 3,
        tick_s=rng.choice((0.1, 0.2)),
        sync_s=rng.choice((0.2, 1.0)),
    )
    if rng.random() < 0.25:
        plan = with_tombstone_removal(plan, rng)
    if rng.random() < 0.25:
        plan = replace(plan, repair_s=rng.choice((0.2, 1.0, 4.0)))
    return with_membership_changes(plan, rng) if rng.random() < 0.25 else plan


def with_membership_changes(plan: Plan, rng: Random) -> Plan:
    changes = {name for name in CHANGES if rng.random() < 0.5} or {"join"}
    return replace(
        plan,
        newcomers=rng.randint(1, 3),
        faults=plan.faults | changes,
        fault_count=plan.fault_count + rng.randint(1, 4),
        operations=plan.operations * 2,
    )


def with_tombstone_removal(plan: Plan, rng: Random) -> Plan:
    return replace(
        plan,
        operations=plan.operations * 2,
        timeout_ms=300,
        timeout_max_s=0.3,
        # Short timeouts need fast disks, because updating a metadata file takes several fsyncs.
        append_us=min(plan.append_us, 500),
        sync_us=min(plan.sync_us, 5_000),
        linger_s=rng.choice((0.1, 0.3)),
        purge_s=rng.choice((0.05, 0.5)),
        grace_s=rng.choice((0.05, 0.5)),
        delete_share=rng.choice((0.3, 0.7)),
        ttl_share=rng.choice((0.0, 0.5)),
    )


def draw_link_quality(rng: Random) -> LinkQuality:
    return LinkQuality(
        delay_us=rng.choice((100, 500, 3_000)),
        tail_us=rng.choice((50, 500, 5_000)),
        slow_share=rng.choice((0.0, 0.0, 0.05, 0.2)),
        slow_us=rng.choice((20, 200, 900)) * MILLISECOND,
        loss=rng.choice((0.0, 0.0, 0.02, 0.15)),
        kept_by_cut=rng.choice((0.0, 0.5, 1.0)),
    )
