"""Decides when to add, drain, remove and replace storage nodes as Ray's machines come and go.

One coordinator leads. In each round it compares the ring with Ray's machines, saves its decisions
in a journal, and then acts on them. Each action is repeated until its result is observed, so a
round can be interrupted anywhere.

Ray may take arbitrarily long to start a node. So a new node joins without partitions, and a lost
node is replaced only by a spare that is already running. If there is no spare, a temporary one is
started on a machine already in use. It rebuilds the lost node's data, transfers that data to other
nodes, and is then removed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dynamo_ray.core.autoscaling import checks, size
from dynamo_ray.core.autoscaling.checks import Observation, listed
from dynamo_ray.core.autoscaling.drain import drain_moves
from dynamo_ray.core.autoscaling.journal import Ending, Journal
from dynamo_ray.core.autoscaling.setting import REPLACE_AFTER_S as REPLACE_AFTER_S
from dynamo_ray.core.autoscaling.size import id_of
from dynamo_ray.core.autoscaling.size import is_left_empty as is_left_empty
from dynamo_ray.core.membership.drained import record_id
from dynamo_ray.core.membership.levels import Level, published_level
from dynamo_ray.core.membership.machines import CORES, Machine
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.plan import plan_rebalance
from dynamo_ray.core.membership.replacement import crowded_by, machine_for_replacement
from dynamo_ray.core.membership.ring import Member, NodeId
from dynamo_ray.core.values import value

LEADER_TIMEOUT_S = 60.0  # another coordinator leads if the journal has not changed for this long
START_S = 60.0  # how long other changes wait for a new node, so that data moves only once
MAX_TEMPORARY = 3  # if this many cannot start, the cause is probably on every machine
MAX_SENTENCES = 10
MOVING = "partitions are moving to their new owners"
NOT_UP_YET = "its replacement is not up yet"
NO_SPOT = (
    "spot workers get no node; start another kind of machine, or run `dynamo-ray start --spot`"
)


@value
class StartNode:
    member: Member


@value
class StopNode:
    name: str


@value
class SetWeight:
    name: str
    weight: float
    if_record: bytes = b""
    """The id of the record that the node must still have, because a deposed leader may be late."""


@value
class Publish:
    view: View


AutoscalerEffect = StartNode | StopNode | SetWeight | Publish


def removal_by_operator(node: Member) -> View:
    """Return a membership update that removes `node` and excludes its machine from autoscaling."""
    # A removal lasts as long as the cluster does, and every release passes it on.
    ended = [node.node, id_of(node.machine)] if node.machine else [node.node]
    return View(removals=dict.fromkeys(ended, b""))


def _temporary_id(seen: Observation, machine: str, name: str) -> NodeId:
    """Return the id for a temporary node, which rebuilds a dead node's data and hands it off.

    The id is derived from `name`, so that any coordinator can recognise the node as temporary.
    """
    return id_of(seen.placement.config.cluster_id.hex(), machine, name)


class Autoscaler:
    """Decides, in one coordinator, which nodes to add, drain or replace as machines change.

    `now` is that coordinator's monotonic time in seconds. Decisions are returned as a Journal, and
    take effect only once the caller has saved that journal and passed it to `on_journal`.
    """

    def __init__(self, me: str, leader_timeout_s: float = LEADER_TIMEOUT_S) -> None:
        self.journal = Journal()
        self.changed_at = 0.0
        self.lacking = 0  # the number of machines that the last round missed
        self._me, self._leader_timeout_s = me, leader_timeout_s
        self._gone_since: dict[NodeId, float] = {}
        self._starting_since: dict[NodeId, float] = {}
        self._kept: dict[NodeId, bytes] = {}  # each node's record when its drain was called off

    @property
    def leads(self) -> bool:
        return self.journal.leader == self._me

    def on_journal(self, journal: Journal, now: float) -> None:
        if journal.leader != self._me or now - self.changed_at > self._leader_timeout_s:
            self._gone_since = {}  # a machine may have been back while this one was not looking
            self._kept = {}
        if journal.version != self.journal.version:
            self.journal, self.changed_at = journal, now

    def on_disabled(self) -> None:
        """Forget what only an unbroken watch of the machines can know."""
        self._gone_since, self.lacking = {}, 0

    def may_take_over(self, now: float, coordinators: Collection[str]) -> bool:
        """Return whether the autoscaling leader has left or timed out, and so may be replaced."""
        return (
            self.journal.leader not in coordinators
            or now - self.changed_at > self._leader_timeout_s
        )

    def renewed(self) -> Journal:
        """Return the next version of the autoscaler's state, naming this coordinator as leader.

        Saving it acquires or renews the right to make the cluster's autoscaling decisions.
        """
        journal = self.journal
        if not journal.version:  # Ray may have lost an earlier journal, with unfinished changes
            journal = replace(journal, must_balance=True)
        return replace(journal, version=journal.version + 1, leader=self._me)

    def needs_statuses(self, seen: Observation) -> bool:
        """Return whether autoscaling may have work to do, and so needs the nodes' statuses."""
        used = (one for one in seen.members.values() if one.weight or seen.slots[one.node])
        is_leaving = not all(seen.stays(one.machine) for one in used)
        has_work = self.renewed().has_work or bool(self.journal.spares or _temporary(seen))
        return has_work or is_leaving or any(size.vacancies(seen, self.journal))

    def decide(
        self, seen: Observation, now: float, wall_s: float, problems: Sequence[str] = ()
    ) -> tuple[Journal | None, list[AutoscalerEffect]]:
        """Decide which nodes to add, drain or replace, given the observed cluster state `seen`.

        Return (journal, effects). The journal records the node changes in progress; save it before
        running the effects. It is None if this coordinator may be cut off and should let another
        lead. `problems` has the error messages from the last round's effects.
        """
        starting = self.journal.starting
        gone = filter(seen.is_gone, [*seen.members.values(), *starting])
        self._gone_since = {one.node: self._gone_since.get(one.node, now) for one in gone}
        self._starting_since = {m.node: self._starting_since.get(m.node, now) for m in starting}
        if not self.needs_statuses(seen):
            self.lacking = size.lacking(seen, self.journal)
            waiting = tuple(_unused(seen, self.journal))[:MAX_SENTENCES]
            return replace(self.renewed(), waiting=waiting), []
        lost = {node for node, at in self._gone_since.items() if now - at >= seen.replace_after_s}
        late = {node for node, at in self._starting_since.items() if now - at >= START_S}
        drained = (one for one in seen.members.values() if self.journal.emptying.get(one.node))
        taken = {one.machine for one in drained} - seen.machines.keys()
        seen = replace(seen, draining=taken.union(seen.draining))
        this = _Round(self.renewed(), seen, lost, late, wall_s, self._kept)
        this.decide(problems)
        self.lacking, self._kept = this.lacking, this.kept
        if seen.is_minority and this.journal == self.renewed():
            return None, []  # this coordinator may be the one that is cut off, so let another lead
        return this.journal, this.effects


def _temporary(seen: Observation) -> list[NodeId]:
    drained = (one for one in seen.members.values() if not one.weight)
    return [one.node for one in drained if one.node == _temporary_id(seen, one.machine, one.name)]


def _unused(seen: Observation, journal: Journal) -> Iterator[str]:
    """Yield messages that tell the operator why a machine or node is unused, and how to fix that.

    A machine is reported if its former data disk is missing. A node is reported if it was drained.
    """
    for machine in sorted(seen.without_disk):
        yield (
            f"a machine gets no node, because it has the address or host name of {machine} but not"
            " its disk; mount the disk, or run `dynamo-ray node replace` if it is lost"
        )
    for one in seen.members.values():
        if not one.weight and one.node not in journal.emptying:
            yield (
                f"{one.name} gets no data, because it was drained; to use it again, run"
                f" `dynamo-ray node drain {one.name} --weight 1`"
            )


@dataclass
class _Round:
    """One round of decisions to add, drain or replace nodes, from one observation of the cluster.

    `_lost` holds the nodes that have been gone long enough to be replaced. `_late` holds the new
    nodes that are so slow to start that other changes no longer wait for them. `kept` has the id of
    each node's record at the time when its drain was called off.
    """

    journal: Journal
    _seen: Observation
    _lost: Collection[NodeId]
    _late: Collection[NodeId]
    _wall_s: float
    kept: dict[NodeId, bytes]
    effects: list[AutoscalerEffect] = field(default_factory=list)
    lacking: int = 0
    _waiting: list[str] = field(default_factory=list)

    def decide(self, problems: Sequence[str]) -> None:
        self._note_results()
        self._add_nodes()
        self._empty_draining_machines()
        self._end_lost_node()
        self._remove_empty_node()
        self._remove_unstarted_node()
        self._settle_spares()
        self._publish_ending()
        self._set_weights()
        self._balance()
        self._start_nodes()
        self._waiting += _unused(self._seen, self.journal)
        self._update(waiting=tuple(dict.fromkeys([*problems, *self._waiting]))[:MAX_SENTENCES])

    def _update(self, **changes: Any) -> None:
        self.journal = replace(self.journal, **changes)

    def _is_ending(self, node: Member) -> bool:
        return self.journal.ending is not None and self.journal.ending.node == node.node

    def _report(self, text: str) -> None:
        self._update(done=(*self.journal.done, (self._wall_s, text))[-MAX_SENTENCES:])

    # ---- results of earlier rounds

    def _note_results(self) -> None:
        seen, removals = self._seen, self._seen.placement.view.removals
        names = {one.name for one in seen.members.values()}
        for new in self.journal.starting:
            if new.node in seen.members:
                kind = "node" if new.weight else "temporary node"
                self._report(f"added {kind} {new.name} on machine {new.machine}")
                added_at = self._wall_s if new.weight else self.journal.added_at
                self._update(must_balance=True, added_at=added_at)
        starting = [
            m for m in self.journal.starting if m.name not in names and m.node not in removals
        ]
        known = {*seen.members, *(one.node for one in starting)}
        emptying = {node: was for node, was in self.journal.emptying.items() if node in known}
        emptying = dict.fromkeys(_temporary(seen), 0.0) | emptying
        # A leader that is cut off may not know a spare that has joined.
        spares = tuple(one for one in self.journal.spares if one not in removals)
        self._update(starting=tuple(starting), emptying=emptying, spares=spares)
        if (ending := self.journal.ending) and ending.node in removals:
            if ending.name in seen.statuses and ending.name not in names:
                self.effects.append(StopNode(ending.name))
            else:
                self._report(ending.text)
                replacement = removals[ending.node] or self.journal.replacement
                self._update(ending=None, replacement=replacement, must_balance=True)
                if not seen.missing:
                    self._update(added_at=0.0)
        self._monitor_replacement()

    def _monitor_replacement(self) -> None:
        if new := self._seen.members.get(self.journal.replacement):
            if not self._seen.has_data(new) or self._seen.lacks_votes(new):
                self._waiting.append(f"{new.name} is copying the data of the node that it replaced")
                return
            self._report(f"restored all copies on {new.name}")
        self._update(replacement=b"")

    # ---- new machines

    def _add_nodes(self) -> None:
        seen = self._seen
        weights = Counter(one.weight for one in seen.members.values() if one.weight)
        why = "most nodes are down" if seen.is_minority else checks.mixed_releases(seen)
        due = (one for one in seen.members.values() if self._is_used(one) and self._is_due(one))
        lost = {one.machine for one in due if not checks.objection_despite_spare(seen, one)}
        leaving = lost | (seen.machines.keys() & seen.draining)
        for machine in list(size.vacancies(seen, self.journal, leaving, self._late)):
            if why:
                self._waiting.append(f"machine {machine.name} gets no node, because {why}")
            else:
                new = self._add(machine, max(weights, key=weights.__getitem__, default=1.0))
                self._update(spares=(*self.journal.spares, new.node))
        self.lacking = 0 if why else size.lacking(seen, self.journal, {*lost, *seen.draining})
        if leaving and seen.avoid_spot and not self._has_spare():
            used = {one.machine for one in seen.members.values()}
            if any(one.is_spot and one.name not in used for one in seen.machines.values()):
                self._waiting.append(NO_SPOT)

    def _surplus_spares(self) -> list[Member]:
        surplus = size.surplus(self._seen, self.journal)
        return [one for one in surplus if one.node in self.journal.spares]

    def _settle_spares(self) -> None:
        """Keep or remove the nodes that were started for machines which might have come back."""
        seen, journal, surplus = self._seen, self.journal, self._surplus_spares()
        if not journal.ending and all(seen.stays(one.machine) for one in seen.owners):
            used = {*seen.slots, *(one.target for one in seen.placement.under_way.values())}
            needless = {one.node: one.weight for one in surplus if one.node in used}
            spares = tuple(one for one in journal.spares if one not in used)
            self._update(spares=spares, emptying={**needless, **journal.emptying})
        for one in surplus:
            never_started = one.node in self._late and one.node not in self._seen.members
            is_empty = one.node in self._seen.members and self._seen.is_empty(one)
            if not self.journal.ending and (never_started or is_empty):
                text = f"removed {one.name} from machine {one.machine}, as it is not needed"
                self._update(ending=Ending(one.node, one.name, b"", text))

    def _add(self, machine: Machine, weight: float) -> Member:
        placement = self._seen.placement
        nodes = [*placement.ring.members, *self.journal.starting]
        names = [*(one.name for one in nodes), *self._seen.statuses]
        # Count the nodes that have left, because their directories are kept.
        count = len(nodes) + len(placement.view.removals)
        name = f"{'n' if weight else 'temp'}{count + 1}"
        while name in names:  # a higher number could be chosen again later
            name += "x"
        if weight:
            node = id_of(placement.config.cluster_id.hex(), machine.name, name, str(count))
        else:
            node = _temporary_id(self._seen, machine.name, name)
        new = Member(node, name, machine.zone, weight, machine.name)
        self._update(starting=(*self.journal.starting, new))
        return new

    def _start_nodes(self) -> None:
        for new in self.journal.starting:
            status = self._seen.statuses.get(new.name)
            if status is None and self._seen.stays(new.machine) and not self._is_ending(new):
                self.effects.append(StartNode(new))
            problem = (status or {}).get("problem")
            how = f"cannot start ({problem})" if problem else "is starting"
            self._waiting.append(f"{new.name} on machine {new.machine} {how}")

    def _expects_nodes(self) -> bool:
        coming = (one for one in self.journal.starting if self._seen.stays(one.machine))
        return any(one.node not in self._late for one in coming)

    # ---- draining machines

    def _empty_draining_machines(self) -> None:
        seen, copies = self._seen, self._seen.placement.ring.copies
        has_room = len({one.machine for one in seen.staying}) >= copies
        for one in seen.members.values():
            is_emptying = one.node in self.journal.emptying
            if one.machine in seen.draining and one.weight and not is_emptying:
                if has_room:
                    self._update(emptying={**self.journal.emptying, one.node: one.weight})
                    self._report(f"began to empty {one.name}, as Ray drains machine {one.machine}")
                elif not self._expects_nodes():
                    self._waiting.append(
                        f"Ray drains machine {one.machine}, but {one.name} is not emptied, because"
                        f" fewer than {copies} other machines are up; start another machine"
                    )

    def _emptying(self) -> list[Member]:
        return [one for one in self._seen.members.values() if one.node in self.journal.emptying]

    def _is_kept(self, node: Member) -> bool:
        """Return whether to stop draining `node`, because its machine is no longer leaving."""
        has_weight = bool(self.journal.emptying[node.node] or node.weight)
        if not has_weight or not self._seen.stays(node.machine) or self._is_ending(node):
            return False
        return node not in size.surplus(self._seen, self.journal)

    def _set_weights(self) -> None:
        records, before, self.kept = self._seen.placement.view.nodes(), self.kept, {}
        for one in filter(self._seen.is_up, self._emptying()):
            emptying, record = self.journal.emptying, records.get(one.node)
            seen = record_id(record) if record and published_level(record) >= Level.DRAINED else b""
            if not self._is_kept(one):
                if one.weight:
                    self.effects.append(SetWeight(one.name, 0.0, seen))
                elif self._seen.slots[one.node]:
                    self._update(must_balance=True)
            elif one.weight and (not seen or seen != before.get(one.node, seen)):
                others = {node: was for node, was in emptying.items() if node != one.node}
                self._update(emptying=others, must_balance=True)
                self._report(f"kept {one.name}, as machine {one.machine} stays")
            else:  # even if it has its weight, since only a new record voids a late weight of 0
                self.kept[one.node] = seen
                self.effects.append(SetWeight(one.name, one.weight or emptying[one.node], seen))

    def _remove_empty_node(self) -> None:
        seen = self._seen
        for one in self._emptying():
            may_be_needed = seen.stays(one.machine) and any(map(seen.is_gone, seen.missing))
            if self.journal.ending or one.weight or self._is_kept(one) or may_be_needed:
                continue
            if seen.is_empty(one):
                text = f"removed {one.name} from machine {one.machine}, as it is empty"
                self._update(ending=Ending(one.node, one.name, b"", text))
            else:
                self._waiting.append(f"{one.name} is removed once it has handed over its data")

    def _remove_unstarted_node(self) -> None:
        """Remove a node that was added only to rebuild a dead node's data, but never started.

        Does nothing while a node on a lost machine still awaits replacement.
        """
        if self.journal.ending or any(map(self._seen.is_gone, self._seen.missing)):
            return
        for one in self.journal.starting:
            if not one.weight and one.node in self._late:
                text = f"removed {one.name} from machine {one.machine}, as it did not start"
                self._update(ending=Ending(one.node, one.name, b"", text))
                return

    # ---- lost machines

    def _end_lost_node(self) -> None:
        seen = self._seen
        for one in filter(seen.is_gone, [*seen.members.values(), *self.journal.starting]):
            if not self._is_used(one) or self._is_ending(one):
                continue
            # Waiting does not end the objections to a shutdown, so they are shown at once.
            why = self._is_due(one) and self._objection(one)
            if why := why or self._too_early(one) or self._objection(one) or self._end(one):
                verb = "replaced" if seen.slots[one.node] else "removed"
                cause = self._shutdown_of(one) or "is gone"
                self._waiting.append(
                    f"machine {one.machine} {cause}, but {one.name} is not {verb}, because {why}"
                )

    def _is_used(self, node: Member) -> bool:
        # A node that an operator has drained may be away for maintenance.
        return (
            bool(node.weight or self._seen.slots[node.node]) or node.node in self.journal.emptying
        )

    def _shutdown_of(self, node: Member) -> str:
        if not self._seen.is_shut_down(node):
            return ""
        return f"was shut down ({self._seen.shutdowns[node.machine].reason})"

    def _is_due(self, node: Member) -> bool:
        """Return whether a node has been gone for long enough that a spare may replace it."""
        seen = self._seen
        if seen.is_shut_down(node) and seen.shutdowns[node.machine].age_s >= seen.disk_wait_s:
            return True
        return node.node in self._lost

    def _has_spare(self) -> bool:
        """Return whether another machine has come for a lost one. It may have some data already."""
        seen, added_at = self._seen, self.journal.added_at
        is_full = 0 < seen.limit <= len({one.machine for one in seen.staying})
        is_recent = bool(added_at) and self._wall_s - added_at < REPLACE_AFTER_S
        return (
            is_full or is_recent or self._expects_nodes() or any(map(seen.is_unused, seen.staying))
        )

    def _too_early(self, node: Member) -> str:
        seen = self._seen
        if node.node in self._lost:
            return ""
        if not seen.is_shut_down(node):
            return f"it has {seen.replace_after_s:g} s to come back"
        if not self._is_due(node):
            return f"its disk has {seen.disk_wait_s:g} s to turn up"
        if self._has_spare() or not seen.slots[node.node]:
            return ""
        return f"no machine is spare, so it has {seen.replace_after_s:g} s to come back"

    def _objection(self, node: Member) -> str:
        why = checks.objection(self._seen, node)
        if why and self._expects_nodes() and why == checks.no_place(self._seen, node):
            return NOT_UP_YET
        return why or self._other_change(node)

    def _other_change(self, node: Member) -> str:
        if self.journal.ending or self.journal.replacement not in (b"", node.node):
            return "another node is being replaced or removed"
        return ""

    def _end(self, lost: Member) -> str:
        """Decide to replace or remove the dead node `lost`. Return "", or a reason to wait."""
        if not self._seen.slots[lost.node]:
            replacement, what = b"", f"removed {lost.name}"
        elif new := self._replacement(lost):
            replacement = new.node
            what = f"replaced {lost.name} with {new.name} on machine {new.machine}"
        elif self._expects_nodes():
            return NOT_UP_YET
        elif failed := listed(self._failed_temporary()):
            return f"no temporary node has started ({failed}); start another machine"
        else:
            return "no machine has the memory for a second share; start another machine"
        cause = self._shutdown_of(lost) or f"was gone for {self._seen.replace_after_s:g} s"
        text = f"{what}, as machine {lost.machine} {cause}"
        self._update(ending=Ending(lost.node, lost.name, replacement, text))
        return ""

    def _failed_temporary(self) -> list[Member]:
        seen, nodes = self._seen, [*self.journal.starting, *self._emptying()]
        return [m for m in nodes if not m.weight and seen.stays(m.machine) and not seen.is_up(m)]

    def _replacement(self, lost: Member) -> Member | None:
        """Return a spare node to replace the dead node `lost`, or None if no spare is ready.

        If there is no suitable spare, this may request a temporary one on a machine already in use.
        A temporary spare exists only to rebuild the lost data and pass it on to the other nodes.
        """
        seen, ring = self._seen, self._seen.placement.ring
        temporary = [one for one in self._emptying() if seen.stays(one.machine)]
        spares = list(filter(seen.is_unused, [*seen.staying, *temporary]))
        for one in spares:
            if not crowded_by(ring, lost, one) or one in temporary:
                return one
        if self._expects_nodes():
            return None
        failed = {one.machine for one in self._failed_temporary()}
        untried = seen.staying if len(failed) < MAX_TEMPORARY else []
        hosts = [one for one in untried if one.machine not in failed and seen.has_room_beside(one)]
        if not (names := dict.fromkeys(one.machine for one in [*spares, *hosts])):
            return None
        by_cores = seen.placement.config.nodes_per_machine == CORES
        home = machine_for_replacement(ring, lost, [seen.machines[one] for one in names], by_cores)
        spare = next((one for one in spares if one.machine == home.name), None)
        if spare is None:
            new = self._add(home, 0.0)
            self._update(emptying={**self.journal.emptying, new.node: 0.0})
        return spare

    def _publish_ending(self) -> None:
        seen, ending = self._seen, self.journal.ending
        if ending is None or ending.node in seen.placement.view.removals:
            return
        # The decision may be an earlier leader's, and the cluster may have changed since.
        if old := seen.members.get(ending.node):
            has_copies = seen.slots[old.node] or not (seen.is_empty(old) or seen.is_gone(old))
            would_lose_copies = has_copies and not ending.replacement
            if would_lose_copies or ending.replacement in seen.placement.view.removals:
                self._update(ending=None)
                return
            if ending.replacement and (why := self._prepare_replacement(old, ending)):
                self._waiting.append(f"the replacement of {old.name} waits, because {why}")
                return
        # Send the whole view, because only the leaving node may know its slots' new owners yet.
        removal = View(removals={ending.node: ending.replacement})
        self.effects.append(Publish(seen.placement.learn(removal).view))

    def _prepare_replacement(self, old: Member, ending: Ending) -> str:
        """Prepare the replacement of node `old`. Return the reason to wait, or "" if ready."""
        seen, placement = self._seen, self._seen.placement
        if seen.is_gone(old):
            return checks.objection(seen, old)
        # `old` has come back. The replacement cannot be cancelled, because a former leader may
        # still announce it. But `old` may have the only copy of some writes, so it must first move
        # its data to the new node.
        if seen.is_empty(old):
            text = f"removed {old.name}, which came back and handed its data to its replacement"
            self._update(ending=replace(ending, text=text))
            return ""
        if not seen.is_up(old):
            return f"machine {old.machine} is back, but the node is not up"
        replacement = seen.members.get(ending.replacement)
        if replacement is None or not seen.is_up(replacement):
            name = replacement.name if replacement else "the new node"
            return f"it is back and {name} is not up; start or replace {name}"
        copies = placement.ring.copies
        busy = placement.owned(replacement.node) | {slot // copies for slot in placement.under_way}
        if slots := [at for at in placement.ring.slots_of(old.node) if at // copies not in busy]:
            if why := checks.owners_lack_data(seen, old) or checks.owners_lack_votes(seen, old):
                return why
            self._move(dict.fromkeys(slots, replacement.node))
        return f"{old.name} is back, and first hands its data to {replacement.name}"

    # ---- moves

    def _move(self, targets: Mapping[int, NodeId]) -> None:
        wall_ms, version = int(self._wall_s * 1000), self.journal.version
        stamp = wall_ms.to_bytes(6, "big") + version.to_bytes(8, "big")
        view = self._seen.placement.with_transfer_requests(targets.items(), stamp)
        self.effects.append(Publish(view))

    def _slots_to_drain(self) -> list[int]:
        seen, ring = self._seen, self._seen.placement.ring
        # A node that is being replaced gives its slots only to its replacement.
        sources = (m for m in seen.owners if seen.is_up(m) and not self._is_ending(m))
        drained = (one for one in sources if one.machine in seen.draining and not one.weight)
        # A partition takes all its transfers from one plan, which keeps its copies apart.
        busy = {slot // ring.copies for slot in seen.placement.under_way}
        return [
            at for m in drained for at in ring.slots_of(m.node) if at // ring.copies not in busy
        ]

    def _drain(self, slots: Sequence[int]) -> None:
        if targets := drain_moves(self._seen, slots, self.journal.ending):
            self._move(targets)
            self._waiting.append(MOVING)
        if len(targets) < len(slots):
            self._waiting.append(
                "some partitions stay on draining machines, because they have fewer than W live"
                " copies, or no other machine can take them"
            )

    def _balance(self) -> None:
        seen, journal, placement = self._seen, self.journal, self._seen.placement
        is_weighing = any(isinstance(effect, SetWeight) for effect in self.effects)
        if not journal.must_balance or is_weighing:
            return
        copies, to_drain = placement.ring.copies, self._slots_to_drain()
        urgent = {slot // copies for slot in to_drain}
        used = [one for one in seen.members.values() if one.weight or seen.slots[one.node]]
        away = listed(one for one in used if not seen.is_serving(one))
        not_up = listed(one for one in used if not seen.is_up(one))
        if placement.under_way:
            self._waiting.append(MOVING)
        if journal.ending or (urgent and not_up):
            self._drain(to_drain)
            return
        if placement.under_way and not urgent:
            return
        held = f"partitions are not moved while nodes are not up ({away or not_up})"
        # Waiting also keeps a new node free to replace a missing one.
        has_surplus = any(map(seen.is_up, self._surplus_spares()))
        is_changing = journal.replacement or self._expects_nodes() or has_surplus
        if not urgent and (away or is_changing):
            self._waiting += [held] if away else []
            return
        plan = plan_rebalance(placement.ring)
        serving = {one.node for one in used if seen.is_serving(one)}
        full = {node for node in serving if not seen.is_up(seen.members[node])}
        ready = urgent if placement.under_way else {move.partition for move in plan.moves}
        ready -= {slot // copies for slot, node in plan.targets.items() if node in full}
        # A source must write to its disk too, and a transfer that is stuck holds up later ones.
        ready -= {at // copies for at in plan.targets if plan.before.slots[at] in full}
        targets = {slot: node for slot, node in plan.targets.items() if slot // copies in ready}
        if not plan.moves:
            self._update(must_balance=False)
        elif targets and not plan.under_replicated(serving, placement.config.settings.w):
            self._move(targets)
            self._waiting.append(MOVING)
        elif not_up:
            self._waiting.append(held)
