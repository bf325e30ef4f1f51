"""Injects scheduled faults into a simulated cluster. schedule.py lists the kinds of faults."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.faults.old_disk import VolumeSnapshot
from dynamo_ray.sim.faults.schedule import OLD_DISK, ROLLING_RESTART, Fault
from dynamo_ray.sim.hosts import Host, NodeHost
from dynamo_ray.sim.plan import DISK_FAULTS
from dynamo_ray.sim.virtual.times import MILLISECOND, SECOND
from dynamo_ray.sim.workloads.backups import start_backup

CALLBACK_S = 0.0003, 0.001, 0.003  # possible mean durations of a callback on a busy machine
CLOCK_SLACK_MS = 2000  # a member learns the time from a reply, which a slow link delays
RESTORE_POLL_S = 0.05
Undo = Callable[[], None]


class Nemesis:
    def __init__(self, cluster: SimCluster, schedule: Iterable[Fault]) -> None:
        self.cluster = cluster
        self.injected: list[tuple[int, Fault]] = []
        self._is_stopped = False
        self._points: dict[tuple[str, str], list[tuple[int, Fault]]] = {}
        self._counts: dict[tuple[str, str], int] = {}
        for fault in schedule:
            if fault.after is None:
                cluster.world.after(fault.at_us / SECOND, None, self._begin, fault)
            else:
                host, kind, count = fault.after
                self._points.setdefault((host, kind), []).append((count, fault))
        if self._points:
            cluster.on_event = self._on_event

    def end(self) -> None:
        self._is_stopped = True
        self.cluster.on_event = None
        self.cluster.undo_faults()

    def _on_event(self, host: str, kind: str) -> None:
        points = self._points.get((host, kind))
        if points is None:
            return
        count = self._counts[host, kind] = self._counts.get((host, kind), 0) + 1
        for due, fault in points:
            if due == count and fault.at_us:
                self.cluster.world.after(fault.at_us / SECOND, None, self._begin, fault)
            elif due == count:
                self._begin(fault)

    def _begin(self, fault: Fault) -> None:
        if self._is_stopped:
            return
        if fault.kind == OLD_DISK:
            if (node := self.cluster.node(fault.host)).is_serving and not node.has_old_disk:
                snapshot = VolumeSnapshot(node, fault.other)
                self.cluster.world.after(
                    fault.for_us / SECOND, None, self._restore, fault, snapshot
                )
            return
        undo = inject(self.cluster, fault)
        if undo is not None:
            self.injected.append((self.cluster.now_us, fault))
            self.cluster.world.after(fault.for_us / SECOND, None, self._undo, undo)

    def _restore(self, fault: Fault, snapshot: VolumeSnapshot) -> None:
        if self._is_stopped:
            return
        if snapshot.restore_if_detectable():
            self.injected.append((self.cluster.now_us, fault))
        else:
            self.cluster.world.after(RESTORE_POLL_S, None, self._restore, fault, snapshot)

    def _undo(self, undo: Undo) -> None:
        if not self._is_stopped:
            undo()


def inject(cluster: SimCluster, fault: Fault) -> Undo | None:
    """Inject a fault. Return a function that undoes it, or None if it cannot be injected now."""
    cluster.periods.look()
    undo = _inject(cluster, fault)
    cluster.periods.look()
    return undo


def _inject(cluster: SimCluster, fault: Fault) -> Undo | None:
    if fault.kind == "join":
        return _join(cluster)
    if fault.kind == ROLLING_RESTART:
        cluster.rolling_restart.begin()
        return _no_undo
    if fault.kind == "backup":
        start_backup(cluster)
        return _no_undo
    host = cluster.members.get(fault.host)
    if host is None or host.ended:
        return None
    if fault.kind in ("crash", "power", "coordinator"):
        return _stop(host, fault.kind == "power")
    if fault.kind == "stop":
        return _stop_gracefully(host, fault.for_us / SECOND)
    if fault.kind == "pause":
        return _pause(host)
    if fault.kind == "busy":
        return _slow_down(host)
    if fault.kind == "clock":
        _allow_for_wrong_clock(cluster)
        host.set_clock(float(fault.other))
        return partial(host.set_clock, 0.0)
    if fault.kind in ("freeze", "sleep"):
        _allow_for_wrong_clock(cluster)
        return host.wake if host.suspend(is_frozen=fault.kind == "freeze") else None
    if fault.kind == "reset":
        cluster.network.reset(host.name)
        return _no_undo
    if fault.kind == "cut":
        return _cut(cluster, [(host.name, fault.other)])
    if fault.kind in ("split", "isolate"):
        return _split(cluster, [host.name, *fault.other.split()], fault.kind == "isolate")
    if fault.kind == "lag":
        cluster.network.lags_s[host.name] = float(fault.other)
        return partial(cluster.network.lags_s.update, {host.name: 0.0})
    assert isinstance(host, NodeHost), fault
    if fault.kind == "stall":
        host.computer.stall(fault.other or "fsyncs")
        return partial(host.computer.stall, "")
    if fault.kind == "leave":
        return _no_undo if cluster.operator.leave(host) else None
    if fault.kind == "replace":
        return _replace(cluster, host)
    if fault.kind == "oust":
        return _oust(cluster, host)
    if fault.kind == "full":
        host.fill(True)
        return partial(host.fill, False)
    if fault.kind == "crowded":
        host.set_shortage(fault.other)
        return partial(host.set_shortage, "")
    assert fault.kind in DISK_FAULTS, fault
    undo = _stop(host, False) if fault.kind in ("unreadable", "wipe") else None
    host.damage(fault.kind, fault.other)
    return undo or _no_undo


def _no_undo() -> None:
    """Do nothing. This is the undo function of faults that need no undoing."""


def _allow_for_wrong_clock(cluster: SimCluster) -> None:
    if not cluster.history.config.slack_ms:
        cluster.history.config.slack_ms = CLOCK_SLACK_MS
        cluster.limits.tolerance_us += CLOCK_SLACK_MS * MILLISECOND


def _join(cluster: SimCluster, instead_of: NodeHost | None = None) -> Undo | None:
    if not cluster.newcomers or not cluster.operator.join(cluster.newcomers[0], instead_of):
        return None
    del cluster.newcomers[0]
    return _no_undo


def _replace(cluster: SimCluster, host: NodeHost) -> Undo | None:
    if not cluster.newcomers:
        return None
    before = host.witness.kept
    if host.up:
        host.stop()
    if not _join(cluster, instead_of=host):
        host.start()
        return None
    host.ended = True
    host.lose(before)
    return _no_undo


def _oust(cluster: SimCluster, host: NodeHost) -> Undo | None:
    if not host.up or not _join(cluster, instead_of=host):
        return None
    host.oust()
    return _no_undo


def _stop(host: Host, power_loss: bool) -> Undo | None:
    if not host.up:
        return None
    host.stop(power_loss)
    return host.start_again


def _stop_gracefully(host: Host, away_s: float) -> Undo | None:
    if not host.is_serving:
        return None
    host.restart(away_s)
    return _no_undo


def _pause(host: Host) -> Undo | None:
    process = host.process
    if process is None or not host.up or host.paused:
        return None
    process.pause()
    return process.resume


def _slow_down(host: Host) -> Undo | None:
    process = host.process
    if process is None or not host.up:
        return None
    process.callback_s = host.world.stream("processors").choice(CALLBACK_S)
    return partial(setattr, process, "callback_s", 0.0)


def _split(cluster: SimCluster, side: Sequence[str], cuts_clients: bool) -> Undo:
    clients = [one.host for one in cluster.world.processes] if cuts_clients else []
    others = [name for name in dict.fromkeys([*cluster.members, *clients]) if name not in side]
    return _cut(cluster, [pair for a in side for b in others for pair in ((a, b), (b, a))])


def _cut(cluster: SimCluster, pairs: Sequence[tuple[str, str]]) -> Undo:
    for pair in pairs:
        cluster.network.cut(*pair)

    def undo() -> None:
        for pair in pairs:
            cluster.network.heal(*pair)

    return undo
