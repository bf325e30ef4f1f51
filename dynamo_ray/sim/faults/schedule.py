"""Defines the kinds of faults, and generates random fault schedules for nemesis.py to inject.

A fault starts either at a fixed time or at a *crash point*, which is the n-th event of some kind at
a host, such as the third put at n1. Crash points find bugs much faster than random times do. Each
fault is undone after its duration, or at the latest in the run's recovery phase. Membership changes
and rolling restarts are not undone. The kinds of faults are:

    crash, power    a node's process is killed, or its machine loses power; it restarts later
    coordinator     a coordinator's process is killed, and restarts later
    stop            a member shuts down gracefully, and restarts later
    pause           a member is suspended while its clocks keep running
    busy            every callback in a member takes time, as on an overloaded machine
    clock           a member's system clock is set forward or back
    freeze          a member's machine stops with its clocks; the system clock is corrected later
    sleep           a member's machine stops, and so does its monotonic clock
    backup          a client makes a backup, for which tombstones must be kept
    cut, split      one direction of one link is blocked (cut), or all links of a node (split)
    isolate         a split that also cuts the links to clients
    lag             all links of a member are slow
    stall           a node's fsyncs hang, or all disk calls of its threads, but it answers pings
    full            a node's disk is full or nearly full
    crowded         a node measures low memory or disk space, and refuses new data
    flip            bits flip in a node's log or snapshot, whether or not the node is running
    unreadable      a node restarts, and reads of some files fail or return too few bytes
    fsync           the next fsync fails, so the node exits and then rebuilds its partitions
    wipe            a node restarts with an empty disk
    old disk        a node's volume is copied, and the node later reboots from that copy
    reset           all connections of a member are reset, but no process exits
    join, leave     a new node joins, or a node transfers all its data and leaves
    replace         a node is lost permanently, and a new node takes over its partitions
    oust            a running node is replaced by mistake, and serves requests until it finds out
    rolling restart all members shut down gracefully and start again, in turn
"""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from dynamo_ray.sim.plan import DISK_FAULTS, Plan
from dynamo_ray.sim.virtual.times import MILLISECOND, SECOND

SHORTAGES = ("all disk", "all memory", "disk", "disk for a moment", "memory")
"""The kinds of memory or disk shortage that a `crowded` fault can simulate."""
POINTS = (
    ("n", ("Mint", "Merge", "appended", "synced", "Merged", "Fetch", "incarnation")),
    ("c", ("Minted", "Merged", "ClientPut", "Fetched")),
)
_REGISTER_PAGES = ("RecoverRegisters", "RecoveredRegisters", "TransferRegisters")
EXACT_POINTS = (
    ("n", ("Operate", "Vote", "Voted", "Accept", "Accepted", "voted", "noted", *_REGISTER_PAGES)),
    ("c", ("ClientExact", "ExactDone")),
)
EXACT_POINTS_MAX = 4
SLOW_MINTS = 12
OLD_DISK = "old disk"
ROLLING_RESTART = "rolling restart"
STALLS = "fsyncs", "all"
WEEK_S = 7 * 86_400
CLOCK_ERRORS_S = -5 * WEEK_S, -WEEK_S, -7200, -20, 20, 7200, WEEK_S, 5 * WEEK_S


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject: its kind, the affected host, its start time and its duration.

    If `after` is set to (host, event, n), `at_us` counts from the n-th such event at that host. The
    meaning of `other` depends on the kind of fault:

    - For a blocked link (`cut`), it is the host at the far end.
    - For `split` and `isolate`, it names further hosts on the same side, with spaces between them.
    - For a `stall`, it is one of `STALLS`, and for a `lag` the delay in seconds.
    - For a resource shortage (`crowded`), it names the resource.
    - For a wrong `clock`, it is the error in seconds.
    - For file damage or an old disk, it is the path prefix of the affected files.
    """

    kind: str
    host: str
    at_us: int = 0
    for_us: int = 500 * MILLISECOND
    other: str = ""
    after: tuple[str, str, int] | None = None


def draw_schedule(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    kinds = sorted(plan.faults)
    if not kinds:
        return ()
    span_us = plan.operations * plan.think_us * 2
    # Damage fewer than W disks (one if W = 1), so that one of the W copies of a write survives.
    numbers = range(1, plan.nodes + 1)
    bad_disks = [f"n{i}" for i in rng.sample(numbers, max(1, plan.w - 1))]
    return tuple(
        _random_fault(plan, rng, rng.choice(kinds), span_us, bad_disks)
        for _ in range(plan.fault_count)
    )


def draw_clocks_and_backups(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    """Return backups, and a wrong clock at one member, for a run whose other clocks are right."""
    if not plan.faults or not plan.clients or plan.skew_ms > 50:
        return ()
    span_us = plan.operations * plan.think_us * 2
    backups = rng.randint(0, 2) if plan.reaps else 0
    found = [Fault("backup", "", rng.randint(0, span_us)) for _ in range(backups)]
    # `draw_wrong_clocks` covers the other runs.
    is_covered = plan.nodes > 2 and not (plan.exact_clients or plan.changes)
    if plan.ttl_share and is_covered:
        host = rng.choice((f"n{rng.randint(1, plan.nodes)}",) * 3 + ("c1",))
        error_s = rng.choice((-7200, -5, 5, 7200))
        found.append(Fault("clock", host, rng.randint(0, span_us), span_us, str(error_s)))
    return tuple(found)


def draw_wrong_clocks(plan: Plan, rng: Random, others: Sequence[Fault]) -> tuple[Fault, ...]:
    """Return faults of one member's clocks. `others` are the run's other faults."""
    if min(plan.nodes, plan.n if plan.changes else plan.nodes) < 3:
        return ()  # the right clocks must stay a majority
    drawn = rng.choice((f"n{rng.randint(1, plan.nodes)}",) * 3 + ("c1",))
    host = next((one.host for one in others if one.kind == "clock"), drawn)
    span_us, found = plan.operations * plan.think_us * 2, []
    for _ in range(plan.wrong_clocks):
        kind, at_us = rng.choice(("clock", "clock", "freeze", "sleep")), rng.randint(0, span_us)
        if kind == "clock":
            found.append(Fault(kind, host, at_us, span_us, str(rng.choice(CLOCK_ERRORS_S))))
        else:
            found.append(Fault(kind, host, at_us // 2, rng.choice((1, 3, 6)) * SECOND))
    return tuple(found)


def draw_late_links(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    """Return short cuts of a coordinator's links, which begin as it receives a put."""
    found = []
    for _ in range(plan.late_links):
        host, node = f"c{rng.randint(1, plan.coordinators)}", f"n{rng.randint(1, plan.nodes)}"
        after = host, "ClientPut", rng.randint(1, plan.operations)
        found.append(Fault("cut", host, 0, rng.randint(8, 60) * MILLISECOND, node, after))
    return tuple(found)


def draw_slow_return(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    """Return a split of a node, after which the other nodes cannot reach it for a while longer.

    That stands for a backlog, because the few keys of a run would be copied at once.
    """
    if not plan.slow_return:
        return ()
    node, *others = rng.sample([f"n{i + 1}" for i in range(plan.nodes)], plan.nodes)
    span_us = plan.operations * plan.think_us + int(plan.suspect_s * SECOND)
    cuts = (Fault("cut", other, 0, 3 * span_us, node) for other in others)
    return Fault("split", node, 0, rng.randint(span_us // 2, span_us)), *cuts


def draw_cut_off_oust(plan: Plan, rng: Random, others: Sequence[Fault]) -> tuple[Fault, ...]:
    """Return the replacement of a node that is only cut off. `others` are the other faults."""
    if not plan.cut_off_oust:
        return ()
    bad = (one.host for one in others if one.kind in (*DISK_FAULTS, "replace", "oust"))
    node = min(bad, default=f"n{rng.randint(1, plan.nodes)}")
    span_us = plan.operations * plan.think_us
    at_us = rng.randint(0, span_us // 2)
    cut_off = Fault("split", node, at_us, rng.randint(span_us // 2, span_us))
    return cut_off, Fault("oust", node, at_us + MILLISECOND)


def draw_stale_rings(plan: Plan, rng: Random, others: Sequence[Fault]) -> tuple[Fault, ...]:
    """Return changes of nodes, of which coordinators hear late. `others` are the other faults."""
    if not plan.stale_rings:
        return ()
    bad = (one.host for one in others if one.kind in (*DISK_FAULTS, "replace", "oust"))
    node = min(bad, default=f"n{rng.randint(1, plan.nodes)}")
    lag_s = str(rng.choice((0.015, 0.03)))
    hosts = [f"c{i + 1}" for i in range(plan.coordinators)]
    lags = (Fault("lag", host, 0, 3 * SECOND, lag_s) for host in hosts)
    # Puts that wait for another owner's reply are still open when their minter has been replaced.
    after = node, "Merge", rng.randint(1, 20)
    other = f"n{int(node[1:]) % plan.nodes + 1}"
    cuts = (Fault("cut", other, 0, 2 * SECOND, host, after) for host in hosts)
    return *lags, *cuts, Fault("join", node), Fault("oust", node, SECOND // 4, after=after)


def draw_exact_points(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    kinds = sorted(plan.faults & {"crash", "power", "full", "pause", "coordinator"})
    if not plan.exact_clients or not kinds:
        return ()
    found = []
    for _ in range(rng.randint(0, EXACT_POINTS_MAX)):
        kind, (letter, events) = rng.choice(kinds), rng.choice(EXACT_POINTS)
        node = f"n{rng.randint(1, plan.nodes)}"
        coordinator = f"c{rng.randint(1, plan.coordinators)}"
        point = coordinator if letter == "c" else node
        after = point, rng.choice(events), rng.randint(1, 12)
        for_us = int(plan.down_us * (0.2 + rng.random() * 1.6))
        host = coordinator if kind == "coordinator" else node
        found.append(Fault(kind, host, for_us=for_us, after=after))
    return tuple(found)


def draw_outages(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    """Return successive node outages, each so long that the other nodes purge tombstones."""
    kinds = sorted(plan.faults & {"crash", "power", "split"})
    if not (plan.exact_clients and kinds and plan.n > 2 and plan.tombstone_ms < 1000):
        return ()
    for_us = int((plan.suspect_s + 3 * plan.tombstone_ms / 1000 + 0.5) * SECOND)
    at_us = rng.randint(0, plan.operations * plan.think_us)
    return tuple(
        Fault(rng.choice(kinds), f"n{rng.randint(1, plan.nodes)}", at_us + i * for_us, for_us)
        for i in range(rng.randint(0, 2))
    )


def draw_redis_faults(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    """Return random coordinator faults that strike in the middle of a Redis command."""
    kinds = sorted(plan.faults & {"coordinator", "stop", "pause", "busy", "reset", "split"})
    if not plan.redis_clients or not kinds:
        return ()
    found = []
    for _ in range(rng.randint(0, EXACT_POINTS_MAX)):
        host = f"c{rng.randint(1, plan.coordinators)}"
        after = host, rng.choice(("ExactDone", "FetchedExact")), rng.randint(1, 20)
        for_us = int(plan.down_us * (0.2 + rng.random() * 1.6))
        found.append(Fault(rng.choice(kinds), host, for_us=for_us, after=after))
    return tuple(found)


def draw_slow_mints(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    """Return faults that stop a node during a put, so that a second node applies the put too."""
    if not plan.shared_clients or "point" not in plan.faults:
        return ()
    found = []
    for _ in range(SLOW_MINTS):
        node = f"n{rng.randint(1, plan.nodes)}"
        after = node, "Mint", rng.randint(1, 4 * plan.operations)
        for_us = rng.randint(50, 800) * MILLISECOND
        found.append(Fault(rng.choice(("pause", "split", "crash")), node, 0, for_us, after=after))
    return tuple(found)


def draw_old_disks(plan: Plan, rng: Random, others: Sequence[Fault]) -> tuple[Fault, ...]:
    """Return restores of one node's volume. `others` are the run's other faults."""
    # Nodes that lose their disks also lose the bookmarks, so no second node may lose one.
    bad = {one.host for one in others if one.kind in (*DISK_FAULTS, "replace", "oust")}
    if plan.n == 1 or len(bad) > 1:
        return ()
    node = min(bad, default=f"n{rng.randint(1, plan.nodes)}")
    span_us = plan.operations * plan.think_us
    folders = ("", "", "exact/") if plan.exact_clients else ("",)
    return tuple(
        Fault(OLD_DISK, node, rng.randint(0, span_us), rng.randint(0, span_us), rng.choice(folders))
        for _ in range(plan.old_disks)
    )


def draw_rolling_restart(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    if not plan.rolling_restart:
        return ()
    return (Fault(ROLLING_RESTART, "", rng.randint(0, plan.operations * plan.think_us // 3)),)


def draw_sides(plan: Plan, rng: Random, at_us: int, for_us: int) -> Fault:
    """Return a split with half of the nodes on each side. Clients reach one side, or both."""
    nodes = [f"n{i + 1}" for i in range(plan.nodes)]
    side = rng.sample(nodes, max(1, (plan.nodes + rng.randint(0, 1)) // 2))
    side += [one for one, node in plan.machines.items() if node in side] if plan.spread else ["c1"]
    kind = rng.choice(("split", "isolate"))
    side += ["client1", "app1"] if kind == "isolate" else []
    return Fault(kind, side[0], at_us, for_us, " ".join(side[1:]))


def _random_fault(
    plan: Plan, rng: Random, kind: str, span_us: int, bad_disks: Sequence[str]
) -> Fault:
    node = f"n{rng.randint(1, plan.nodes)}"
    coordinator = f"c{rng.randint(1, plan.coordinators)}"
    at_us, for_us = rng.randint(0, span_us), int(plan.down_us * (0.2 + rng.random() * 1.6))
    after = None
    if kind == "point":
        here = plan.faults & {"power", "full", *DISK_FAULTS}
        kind = rng.choice(sorted(here | {"crash", "pause", "coordinator"}))
        letter, kinds = rng.choice(POINTS)
        host = node if letter == "n" else coordinator
        after = (host, rng.choice(kinds), rng.randint(1, 6))
    if kind in DISK_FAULTS or kind in ("replace", "oust"):
        node = rng.choice(bad_disks)
    host = coordinator if kind == "coordinator" else node
    if kind == "cut":
        names = [f"n{i + 1}" for i in range(plan.nodes)] + [
            f"c{i + 1}" for i in range(plan.coordinators)
        ]
        other = rng.choice([name for name in names if name != node])
        host, other = (node, other) if rng.random() < 0.5 else (other, node)
        return Fault(kind, host, at_us, for_us, other)
    if kind == "sides":
        return draw_sides(plan, rng, at_us, for_us)
    if kind == "stall":
        return Fault(kind, node, at_us, for_us, rng.choice(STALLS))
    other = rng.choice(SHORTAGES) if kind == "crowded" else ""
    return Fault(kind, host, 0 if after else at_us, for_us, other, after)
