"""Commands that add, drain, remove and replace storage nodes (Dynamo §4.8.1, §4.9).

A command only adds transfer requests to the membership view and polls for progress. The nodes move
the data themselves (core/transfer/source.py), so a command can safely be interrupted and
rerun. Several commands may run at once, because each keeps replanning until the ring is balanced.
"""

import os
import time
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dynamo_ray import actors
from dynamo_ray.actors.ray_state import rate_limits
from dynamo_ray.client.arguments import bool_of, seconds_of
from dynamo_ray.cluster.arguments import plain_list, plain_number, plain_text, short_repr
from dynamo_ray.cluster.changing import autoscaling, node_plans, reconfiguring, upgrading
from dynamo_ray.cluster.changing.node_plans import Planner, member_of
from dynamo_ray.cluster.changing.reconfiguring import Restart
from dynamo_ray.cluster.changing.upgrading import Upgrade
from dynamo_ray.cluster.finding.ownership import acting_on
from dynamo_ray.cluster.finding.redirection import check_may_manage
from dynamo_ray.cluster.starting.preparing import unfinished_spread
from dynamo_ray.cluster.starting.start_arguments import plain_settings
from dynamo_ray.core.autoscaling.autoscaler import removal_by_operator
from dynamo_ray.core.autoscaling.checks import holds_nothing
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.crowding import crowding
from dynamo_ray.core.membership.machines import CORES, ZONE, Machine, least_loaded
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.plan import Plan
from dynamo_ray.core.membership.replacement import machine_for_replacement
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.errors import (
    BadRequestError,
    StepFailedError,
    UnavailableError,
    WrongTypeError,
    steps,
)
from dynamo_ray.profiles import files

# Polling queries every member and competes with clients, so it slows down during a long wait.
POLL_S, POLL_S_MAX = 0.2, 2.0


@dataclass(frozen=True, slots=True)
class Transfers:
    """The progress of partition transfers, while nodes are added, drained or replaced.

    `left` counts the replicas still to move. `giving` maps each sending node to the status of its
    moves (docs/operating/nodes.md). `keys` and `bytes` are what has been sent during this call.
    """

    left: int
    keys: int
    bytes: int
    giving: dict[str, dict[str, Any]]


OnTransfers = Callable[[Transfers], None]


def no_progress(transfers: Transfers) -> None:
    """Do nothing. This is the default progress callback."""


class SentCounter:
    """The `keys` and `bytes` that transfers have sent since each node was first asked."""

    def __init__(self) -> None:
        self.totals = {"keys": 0, "bytes": 0}
        self._last: dict[tuple[str, str], int] = {}  # a node counts from its own start

    def update(self, transfers_by_node: dict[str, dict[str, Any]]) -> None:
        for node, status in transfers_by_node.items():
            for what in self.totals.keys() & status.keys():
                now = status[what]
                last = self._last.get((node, what), now)
                self.totals[what] += now - last if now >= last else now  # less means a restart
                self._last[node, what] = now


def observe(name: str) -> tuple[Placement, Transfers, dict[str, dict[str, Any]]]:
    """Query the cluster `name`; return (replica placement, transfer progress, node statuses)."""
    place, described = actors.fleet.lookup.survey(name)
    placement = placed(place.config, place.view)
    giving = {node: one["handover"] for node, one in described.items() if "handover" in one}
    moving = {node: one for node, one in giving.items() if one["left"] or one["step"]}
    return placement, Transfers(len(placement.under_way), 0, 0, moving), described


def commit(name: str, forced: bool = False, known: Plan | None = None) -> int:
    """Request the transfers that would balance the ring of the cluster `name`; return how many.

    While other transfers run, requests none and returns their number. Unless `forced` is set,
    raises UnsafeChangeError if a partition that would move has fewer than W live copies.
    """
    placement, _, described = observe(name)
    if placement.under_way:
        return len(placement.under_way)
    plan = _checked(node_plans.balance_planner(known), placement, described, forced)
    if plan.moves:
        # The timestamp orders concurrent commands, as far as system clocks agree.
        stamp = (time.time_ns() // 1_000_000).to_bytes(6, "big") + os.urandom(8)
        actors.fleet.announcing.publish(
            name, placement.with_transfer_requests(plan.targets.items(), stamp)
        )
        steps.note("began to move data")
    return len(plan.moves)


def settle(
    name: str,
    timeout_s: float,
    moved: OnTransfers = no_progress,
    forced: bool = False,
    known: Plan | None = None,
) -> None:
    """Request transfers and wait until the ring is balanced, calling `moved` with the progress.

    Unless `forced` is set, raises UnsafeChangeError if a partition to be moved has fewer than W
    live copies. Raises TimeoutError after `timeout_s`. Moves that have begun continue in both
    cases. `known` is an earlier plan, which is reused if the ring has not changed.
    """
    sent = SentCounter()

    def remaining() -> str:
        _, transfers, described = observe(name)
        sent.update({node: one.get("handover", {}) for node, one in described.items()})
        moved(Transfers(transfers.left, giving=transfers.giving, **sent.totals))
        count = transfers.left or commit(name, forced, known)
        return f"{count} partition copies are still being moved" if count else ""

    _wait_while(remaining, timeout_s)


def _wait_while(remaining: Callable[[], str], timeout_s: float, spent_s: float = 0.0) -> None:
    # `remaining` describes the work that is left, or returns "" when there is none.
    began = time.monotonic()
    while work_left := remaining():
        passed_s = time.monotonic() - began
        if spent_s + passed_s > timeout_s:
            raise TimeoutError(
                f"the node change did not finish within {timeout_s:g} s ({work_left}); copying"
                " continues in the background, but if it stalls, check whether a node is down"
            )
        time.sleep(min(POLL_S_MAX, max(POLL_S, passed_s / 20)))


@dataclass(frozen=True, slots=True)
class NodeSite:
    member: Member  # its id decides which slots move, so a change reuses its dry run's site
    folder: str
    home: Machine | None = None
    given: tuple[Any, ...] = ()  # the name, zone and weight that were asked for
    is_repeated: bool = False  # it is the site of an interrupted addition


def site_for(
    name: str, node: str | None, zone: str = "", weight: float = 1.0, old: str | None = None
) -> NodeSite:
    """Choose the name, machine, zone and directory of a new node in the cluster `name`.

    `node` is the new node's name, by default the next free one. `old` names the node that it
    replaces, if any. Raises BadRequestError if the new name is invalid or its directory exists.
    """
    placement, _, described = observe(name)
    given = node, zone, float(plain_number("weight", weight))
    if old is None and (earlier := actors.additions.interrupted(name, given, placement)):
        return NodeSite(*earlier, None, given, is_repeated=True)
    replaced = None if old is None else member_of(placement.ring, old)
    home = _pick_machine(placement, replaced)
    if home and zone:
        raise BadRequestError(
            f"zone {zone!r} cannot be given, because cluster {name!r} takes each node's zone from"
            f" the Ray label {ZONE} of its machine; omit the zone"
        )
    if home:
        zone = home.zone
    elif replaced is not None:
        zone = replaced.zone
    else:
        zone = node_plans.check_zone(placement.ring, zone)
    machine = home.name if home else ""
    folder = actors.fleet.node_calls.dir_for_new_node(name, machine, placement.view, described)
    node = node_plans.name_for(node, placement, actors.placement.do_on(machine, names_in, folder))
    member = node_plans.new_member(node, zone, weight, machine)
    return NodeSite(member, str(folder / node), home, given)


def _name_disk(site: NodeSite) -> None:
    if site.home:
        actors.placement.name_disks(os.path.dirname(site.folder), [site.home])


def names_in(folder: Path) -> list[str]:
    return os.listdir(folder) if folder.is_dir() else []


def _pick_machine(placement: Placement, replaced: Member | None) -> Machine | None:
    from dynamo_ray.actors.ray_cluster import presence

    used = [member.machine for member in placement.ring.members]
    if not any(used):
        return None
    if not all(used):  # some nodes may still listen where no other machine reaches them
        if replaced:
            return None
        raise BadRequestError(unfinished_spread(placement.config.name))
    lost = replaced.machine if replaced else None
    staying = [member for member in placement.ring.members if member.machine != lost]
    present = presence.machines_for_node(actors.fleet.lookup.locate(placement.config.name), staying)
    if any(one.is_spot for one in present) and autoscaling.current(placement.config).avoid_spot:
        present = [one for one in present if one.name in used or not one.is_spot]
    if not present:
        raise BadRequestError(
            f"cannot add a node to cluster {placement.config.name!r}, because no machine that can"
            " hold its data answers; check that Ray is running on the machines"
            " (docs/operating/machines.md)"
        )
    by_cores = placement.config.nodes_per_machine == CORES
    if replaced is None:
        return least_loaded(present, used, by_cores)
    return machine_for_replacement(placement.ring, replaced, present, by_cores)


def join(
    name: str,
    site: NodeSite,
    forced: bool = False,
    timeout_s: float = 600.0,
    moved: OnTransfers = no_progress,
) -> str:
    plan = _plan(name, node_plans.add_planner(site.member), forced)
    _name_disk(site)
    if site.is_repeated:  # finds the Ray node to pin the actor to
        actors.fleet.cluster_info.known_machines(actors.fleet.lookup.locate(name))
    with actors.additions.noted(name, site.given, site.member, site.folder):
        actors.fleet.node_calls.join(name, site.member, site.folder, View(), site.is_repeated)
        steps.note("added node", site.member.name)
        others = [one for one in plan.after.members if one.node != site.member.node]
        autoscaling.on_resize(name, others, plan.after.members)
        _adjust_pool(name)
        settle(name, timeout_s, moved, forced, plan)
    return site.member.name


def _adjust_pool(name: str) -> None:
    try:
        if info := actors.pool.reconcile(name):
            files.save_addresses(name, info.config.cluster_id, info.addresses)
    except UnavailableError as error:  # the other coordinators serve, so the change can go on
        _warn(f"a coordinator did not start ({error}); the cluster keeps trying")


def _warn(text: str) -> None:
    warnings.warn(text, RuntimeWarning, stacklevel=4)


def replace(
    name: str,
    old: str,
    site: NodeSite,
    forced: bool = False,
    timeout_s: float = 600.0,
    moved: OnTransfers = no_progress,
    warn: Callable[[str], None] = _warn,
) -> str:
    began = time.monotonic()
    plan = _plan(name, node_plans.replace_planner(old, site.member, forced), forced)
    (gone,) = plan.dead
    member = member_of(plan.after, site.member.name)
    _name_disk(site)
    actors.fleet.stopping.end(name, old)
    steps.note("stopped", old)
    actors.fleet.node_calls.join(name, member, site.folder, View(removals={gone: member.node}))
    steps.note(f"replaced {old} by {member.name}")
    actors.fleet.stopping.end(
        name, old
    )  # the keeper may have recreated it while it was in the ring
    _adjust_pool(name)

    if forced and (needed := _absent_sources(name, member)):
        warn(
            f"{member.name} cannot finish copying while other owners are down"
            f" ({', '.join(needed)}); restart or replace those too, and it goes on by itself"
        )
        return member.name

    def remaining() -> str:
        count = doubted(name, member.name)
        moved(Transfers(count, 0, 0, {}))
        return f"{count} partitions of {member.name} are still incomplete" if count else ""

    _wait_while(remaining, timeout_s)
    placement, _, described = observe(name)
    actors.fleet.announcing.publish(
        name, placement.view
    )  # so that every member knows the current nodes
    # Moves to or from a node that is down would not finish. Its own replacement makes them.
    names = [one.name for one in placement.ring.members]
    away = sorted(one for one in names if described.get(one, {}).get("state") != "up")
    crowded = sum(map(len, crowding(placement.ring)))
    if crowded and away:
        warn(
            f"{crowded:,} partitions have copies that share a machine or zone, and cannot be spread"
            f" while nodes are down ({', '.join(away)}); replace those too, or restart them and run"
            " `dynamo-ray ring commit`"
        )
    elif crowded:
        settle(name, max(0.0, timeout_s - (time.monotonic() - began)), moved, forced)
    return member.name


def _absent_sources(name: str, new: Member) -> list[str]:
    """Return the nodes that are down, and without which `new` cannot rebuild some partition."""
    placement, _, described = observe(name)
    ring, w = placement.ring, placement.config.settings.w
    serving = {one for one, status in described.items() if status["state"] != "down"}
    down = {one.node: one.name for one in ring.members if one.name not in {*serving, new.name}}
    groups = (down.keys() & ring.owners(one) for one in placement.owned(new.node))
    return sorted({down[node] for group in groups if len(group) >= w - 1 for node in group})


def doubted(name: str, node: str) -> int:
    """Return the number of partitions that `node` may still have to copy from other replicas."""
    placement, _, described = observe(name)
    status = described.get(node, {"state": "down"})
    owned = len(placement.owned(member_of(placement.ring, node).node))
    is_current = status["state"] == "up" and status["owned"] == owned
    return int(status["doubted"]) if is_current else owned


def _wait_until_empty(name: str, node: str, timeout_s: float) -> None:
    """Wait until a drained node is known to be empty and has erased its files, or warn."""

    def remaining() -> str:
        placement, _, described = observe(name)
        awaited = [one.name for one in placement.ring.members if one.node not in placement.empty]
        if node not in awaited:
            return f"{node} is erasing its files" if described.get(node, {}).get("erasing") else ""
        if any(described.get(one, {}).get("state") != "up" for one in awaited):
            raise TimeoutError
        return f"{node} is not empty yet"

    try:
        _wait_while(remaining, timeout_s)
    except TimeoutError:
        _warn(
            f"{node} owns nothing, but has yet to erase its files or to tell all nodes that it is"
            " empty, so deleted keys would stay while it is down; repeat the drain when the"
            " cluster is healthy"
        )


def _left_to_leave(node: str, status: dict[str, Any], forced: bool) -> str:
    """Describe what a node without partitions must do before its removal, or return ""."""
    if not holds_nothing({**status, "erasing": False}):
        return f"{node} still holds copies for other nodes"
    if status.get("erasing") and not (forced and status.get("failing_writes")):
        return f"{node} has yet to erase its files; if its disk fails, force the removal"
    return ""


def _may_leave_unasked(name: str, node: str, forced: bool) -> bool:
    """Return whether `node` is drained and down. Raises if its removal could lose writes."""
    placement, _, described = observe(name)
    node_id = member_of(placement.ring, node).node
    if node_id not in placement.ring.drained or described.get(node, {}).get("state") == "up":
        return False
    if node_id not in placement.empty and not forced:
        raise StepFailedError(
            f"node {node!r} is not up, and may still hold copies for other nodes; start it, or give"
            " them up with --force (force=True)",
        )
    return True


def _plan(name: str, planner: Planner, forced: bool) -> Plan:
    placement, _, described = observe(name)
    return _checked(planner, placement, described, forced)


def _checked(
    planner: Planner, placement: Placement, described: dict[str, dict[str, Any]], forced: bool
) -> Plan:
    states = {name: one["state"] for name, one in described.items()}
    plan = planner(placement.ring, states)
    node_plans.check_safety(plan, described, placement.config.settings.w, forced)
    return plan


def _checked_arguments(force: bool, timeout_s: float, moved: OnTransfers) -> tuple[bool, float]:
    if not callable(moved):
        raise WrongTypeError(
            "moved must be a function (a progress callback that takes one Transfers argument),"
            f" not {short_repr(moved)}"
        )
    return bool_of("force", force), seconds_of("timeout_s", timeout_s)


class NodeChanges:
    """The methods of `Cluster` that add, drain, remove, replace, restart and upgrade nodes."""

    name: str
    encrypt: str
    node_memory: str
    config: ClusterConfig

    def add_node(
        self,
        name: str | None = None,
        *,
        zone: str = "",
        weight: float = 1.0,
        force: bool = False,
        timeout_s: float = 600.0,
        moved: OnTransfers = no_progress,
    ) -> str:
        """Add a storage node, wait until it has its share of the data, and return its name.

        The cluster keeps serving requests. `moved` is a callback that receives the progress. Raises
        TimeoutError after `timeout_s`; the data then keeps moving in the background. Raises
        BadRequestError if the name is taken. Unless `force` is set, it also raises that if the
        machine has no room, and UnsafeChangeError if a partition has fewer than W live copies.
        After an interruption, the same call finishes that node.
        """
        check_may_manage()
        force, timeout_s = _checked_arguments(force, timeout_s, moved)
        with acting_on(self.config):
            return join(self.name, site_for(self.name, name, zone, weight), force, timeout_s, moved)

    def drain_node(
        self,
        name: str,
        *,
        weight: float = 0.0,
        force: bool = False,
        timeout_s: float = 600.0,
        moved: OnTransfers = no_progress,
    ) -> None:
        """Lower a node's weight, and wait until its surplus data has moved to other nodes.

        `weight` defaults to 0, which moves all its data. The node stays a member, but is then no
        stand-in. Raises TimeoutError after `timeout_s`, and UnsafeChangeError if a
        partition has fewer than W live copies and `force` is false. Raises BadRequestError if too
        few nodes would keep a weight, or without `force` if the others lack room for its data.
        Raises UnavailableError if the node cannot save its weight.
        """
        check_may_manage()
        force, timeout_s = _checked_arguments(force, timeout_s, moved)
        weight, began = float(plain_number("weight", weight)), time.monotonic()
        with acting_on(self.config):
            self._move_surplus(name, weight, force, timeout_s, moved)
            if not weight:
                _wait_until_empty(self.name, name, timeout_s - (time.monotonic() - began))

    def _move_surplus(
        self, name: str, weight: float, force: bool, timeout_s: float, moved: OnTransfers
    ) -> None:
        plan = _plan(self.name, node_plans.weight_planner(name, weight), force)
        if text := node_plans.spread_warning(plan):
            warnings.warn(text, RuntimeWarning, stacklevel=3)
        actors.fleet.node_calls.set_weight(self.name, name, weight)
        settle(self.name, timeout_s, moved, force)
        # Concurrent drains can each pass their check, and then no plan moves anything.
        placement = observe(self.name)[0]
        if not weight and placement.owned(member_of(placement.ring, name).node):
            raise BadRequestError(
                f"node {name!r} still owns partitions, probably because another drain has left"
                f" fewer than {placement.ring.copies} nodes with a weight above 0; add a node, or"
                f" undo this drain with `dynamo-ray node drain {name} --weight 1`"
            )

    def remove_node(
        self,
        name: str,
        *,
        force: bool = False,
        timeout_s: float = 600.0,
        moved: OnTransfers = no_progress,
    ) -> None:
        """Move a node's data to other nodes, erase it from the node's files, and remove the node.

        Raises TimeoutError if the node still holds data after `timeout_s`, such as copies for an
        owner that is down. Raises UnsafeChangeError if a partition has fewer than W live copies and
        `force` is false. `moved` is a callback that receives the progress.

        A drained node may be down. Unless it has reported that it is empty, that needs `force`, and
        its directory keeps its values. So does a node whose disk keeps failing.
        """
        check_may_manage()
        force, timeout_s = _checked_arguments(force, timeout_s, moved)
        began = time.monotonic()
        with acting_on(self.config):
            if not (is_absent := _may_leave_unasked(self.name, name, force)):
                self._move_surplus(name, 0.0, force, timeout_s, moved)

            def remaining() -> str:
                placement, _, described = observe(self.name)
                if placement.owned(member_of(placement.ring, name).node):
                    return f"{name} still holds copies for other nodes"
                return "" if is_absent else _left_to_leave(name, described.get(name, {}), force)

            _wait_while(remaining, timeout_s, spent_s=time.monotonic() - began)
            placement = observe(self.name)[0]
            nodes = placement.ring.members
            autoscaling.on_resize(self.name, nodes, [one for one in nodes if one.name != name])
            # Send the whole view, because only the leaving node may know its slots' new owners yet.
            end = removal_by_operator(member_of(placement.ring, name))
            actors.fleet.announcing.publish(self.name, placement.learn(end).view)
            steps.note("removed node", name)
            time.sleep(1.0)  # let the node redirect late requests to the new owners
            actors.fleet.stopping.end(self.name, name)
            _adjust_pool(self.name)

    def replace_node(
        self,
        old: str,
        new: str | None = None,
        *,
        force: bool = False,
        timeout_s: float = 600.0,
        moved: OnTransfers = no_progress,
    ) -> str:
        """Replace a permanently lost node with a new one, and return the new node's name.

        The data is copied from the other owners, and `moved` is called with the progress. The
        replacement is final: if the old node returns, it is ignored. Its directory is kept, because
        it may have the only copy of a write.

        Raises BadRequestError if the old node is up, or if a key's copies would span fewer machines
        or zones. Raises UnsafeChangeError if fewer than W other copies are live. `force` skips
        these checks. Raises TimeoutError after `timeout_s`.
        """
        check_may_manage()
        force, timeout_s = _checked_arguments(force, timeout_s, moved)
        with acting_on(self.config):
            site = site_for(self.name, new, old=old)
            return replace(self.name, old, site, force, timeout_s, moved)

    def rebalance(
        self, *, force: bool = False, timeout_s: float = 600.0, moved: OnTransfers = no_progress
    ) -> None:
        """Finish interrupted node changes, and wait until every node has its share of the data.

        Also stops leftover processes of removed nodes. Raises TimeoutError after `timeout_s`, and
        UnsafeChangeError if a partition has fewer than W live copies and `force` is false.
        """
        check_may_manage()
        force, timeout_s = _checked_arguments(force, timeout_s, moved)
        with acting_on(self.config):
            settle(self.name, timeout_s, moved, force)

            for node, status in observe(self.name)[2].items():
                if status["state"] == "removed":
                    actors.fleet.stopping.end(self.name, node)

    def upgrade(
        self,
        *,
        everybody: bool = False,
        dry_run: bool = False,
        timeout_s: float = 600.0,
        encrypt: str | None = None,
    ) -> Upgrade:
        """Upgrade the members to this program's release, in turn, while the cluster serves.

        Install the release on every machine first. Members that already run it are skipped, unless
        `everybody` is set. `encrypt` takes the same values as in `start`, and switches all members
        to that encryption mode, also for later starts.

        `timeout_s` limits each wait for a member to come back and for the cluster to be healthy,
        counted from the last progress.

        Returns the plan: the members' previous state, and which ones needed a restart. With
        `dry_run`, nothing is restarted. After an interruption or an error, call it again.

        Raises BadRequestError if the release is missing on a machine, SettingsError if a machine
        cannot use the encryption, UnavailableError if the cluster is not healthy enough to begin,
        and TimeoutError if a wait exceeds `timeout_s`.
        """
        check_may_manage()
        timeout_s = seconds_of("timeout_s", timeout_s)
        everybody, dry_run = bool_of("everybody", everybody), bool_of("dry_run", dry_run)
        with acting_on(self.config):
            plan = upgrading.upgrade(self.name, dry_run, timeout_s, everybody, encrypt)
        if plan.encrypt is not None and not dry_run:
            self.encrypt = plan.encrypt
        return plan

    def restart(
        self, members: Sequence[str] | None = None, *, dry_run: bool = False, wait_s: float = 600.0
    ) -> Restart:
        """Restart all members, or those in `members`, in turn while the cluster serves.

        Returns the restart plan. With `dry_run`, nothing is restarted. `wait_s` limits each wait
        for a member to come back or for the cluster to be healthy, counted from the last progress.

        Raises BadRequestError for an unknown name or if a restart would change a member's release,
        UnavailableError if the cluster is too unhealthy to begin, and TimeoutError after `wait_s`.
        """
        check_may_manage()
        if members is not None:
            members = plain_list("members", members, 'a list of names, as ["n1"]', plain_text)
        dry_run, wait_s = bool_of("dry_run", dry_run), seconds_of("wait_s", wait_s)
        with acting_on(self.config):
            return reconfiguring.restart(self.name, members, dry_run, wait_s)

    def settings(self) -> dict[str, Any]:
        """Return the cluster's newest settings by name, such as "r" and "limits.value_bytes"."""
        check_may_manage()
        with acting_on(self.config):
            return reconfiguring.current(self.name)[0]

    def change_settings(
        self,
        *,
        r: int | None = None,
        durability: str | None = None,
        redis_consistency: str | None = None,
        limits: dict[str, Any] | None = None,
        times: dict[str, Any] | None = None,
        node_memory: str | None = None,
        force: bool = False,
        dry_run: bool = False,
        wait_s: float = 600.0,
    ) -> Restart:
        """Change settings permanently, using a rolling restart (docs/reference/settings.md).

        Pass settings as in `start`. Increasing one also increases those that depend on it. A change
        that weakens a guarantee needs `force`, and so does a `node_memory` below what a node uses.
        After an interruption or an error, repeat the call.
        `node_memory` and the limits `repair_bytes` and `transfer_bytes` change without a restart,
        in any state. In an outage, so do the settings that errors advise to change.

        Raises SettingsError if the change is refused. Otherwise it behaves like `restart`.
        """
        check_may_manage()
        values = {"r": r, "durability": durability, "limits": limits, "times": times}
        values["redis_consistency"] = redis_consistency
        given = plain_settings({name: one for name, one in values.items() if one is not None})
        if node_memory is not None:
            given["node_memory"] = node_memory
        force, dry_run = bool_of("force", force), bool_of("dry_run", dry_run)
        wait_s = seconds_of("wait_s", wait_s)
        with acting_on(self.config):
            plan = reconfiguring.change(self.name, given, force, dry_run, wait_s)
            if node_memory and not dry_run:
                self.node_memory = node_memory
            self.config = rate_limits.applied_to(actors.fleet.lookup.locate(self.name).config)
        return plan
