"""Decides when to add, drain, remove and replace storage nodes as Ray's machines come and go.

One coordinator is the *leader* of autoscaling. In each round it compares the ring with Ray's
machines, and normally finds nothing to do. Otherwise:

- A new machine gets a node, and partitions then move to that node.
- If Ray is draining a machine, its nodes get the weight 0, and are removed once they are empty.
- If a machine has been gone for too long, its nodes are replaced, one at a time.

The leader saves its decisions in a journal before it acts on them. It repeats each action until it
observes the result, so a round can be interrupted anywhere.

Ray may take arbitrarily long to start a node. So a new node joins without partitions, and a lost
node is replaced only by a *spare*: a node that is already running and owns no partition. If there
is no spare, a *temporary* node is started on a machine that is already in use. It rebuilds the lost
node's data, transfers that data to other nodes, and is then removed.
"""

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
from dynamo_ray.core.membership.machines import CORES, Machine
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.plan import plan_rebalance
from dynamo_ray.core.membership.replacement import crowded_by, machine_for_replacement
from dynamo_ray.core.membership.ring import Member, NodeId
from dynamo_ray.core.values import value

# Another coordinator may take over as leader if the journal has not changed for this long.
LEADER_TIMEOUT_S = 60.0
# Other changes wait this long for a new node to start, so that data has to move only once.
START_S = 60.0
# Once temporary nodes have failed to start on this many machines, no further machine is tried,
# because the cause is probably the same on all of them.
MAX_TEMPORARY = 3
# The journal keeps at most this many status messages in each of its lists `waiting` and `done`.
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
    """The node applies the weight only if its membership record still has this id, unless b"".

    This keeps a delayed request from a former leader from undoing a newer decision.
    """


@value
class Publish:
    view: View


AutoscalerEffect = StartNode | StopNode | SetWeight | Publish


def removal_by_operator(node: Member) -> View:
    """Return a membership update that removes `node` and excludes its machine from autoscaling."""
    # The machine is marked by a second removal, under an id made from its name. A removal suits
    # this purpose because it is never forgotten, and all members pass it on by gossip.
    removed_ids = [node.node, id_of(node.machine)] if node.machine else [node.node]
    return View(removals=dict.fromkeys(removed_ids, b""))


def _temporary_id(seen: Observation, machine: str, name: str) -> NodeId:
    """Return the id for a temporary node, which rebuilds a dead node's data and hands it off.

    The id is derived from `name`, so that any coordinator can recognise the node as temporary.
    """
    return id_of(seen.placement.config.cluster_id.hex(), machine, name)


class Autoscaler:
    """Decides, in one coordinator, which nodes to add, drain or replace as machines change.

    `now` is that coordinator's monotonic time in seconds. Decisions are returned as a Journal, and
    take effect only once the caller has saved that journal and passed it to `on_journal`.

    journal          the latest saved journal that this coordinator has seen
    changed_at       when this coordinator first saw that version of the journal
    _gone_since      for each node whose machine is missing, when this leader first noticed that
    _starting_since  for each new node that has not joined yet, when this leader first saw it
    """

    def __init__(self, me: str, leader_timeout_s: float = LEADER_TIMEOUT_S) -> None:
        self.journal = Journal()
        self.changed_at = 0.0
        self.lacking = 0  # How many more machines the cluster needed in the last round.
        self._me, self._leader_timeout_s = me, leader_timeout_s
        self._gone_since: dict[NodeId, float] = {}
        self._starting_since: dict[NodeId, float] = {}
        # For each node whose drain is being cancelled, the id of its membership record at the time
        # when this leader asked it to restore its weight.
        self._records_when_kept: dict[NodeId, bytes] = {}

    @property
    def leads(self) -> bool:
        return self.journal.leader == self._me

    def on_journal(self, journal: Journal, now: float) -> None:
        """Adopt the latest saved journal, whether this coordinator or another has written it."""
        if journal.leader != self._me or now - self.changed_at > self._leader_timeout_s:
            # This coordinator has not been leading without a break. A missing machine may have
            # returned in the meantime, so the timers of missing machines must start again.
            self._gone_since = {}
            self._records_when_kept = {}
        if journal.version != self.journal.version:
            self.journal, self.changed_at = journal, now

    def on_disabled(self) -> None:
        """Reset the timers of missing machines, because autoscaling is switched off.

        While it is off, nobody sees a machine return, so the old timers could later cause a healthy
        machine's node to be replaced.
        """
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
        # This looks like the first journal, but Ray may have lost an earlier one with unfinished
        # changes. So check the balance of the ring.
        if not journal.version:
            journal = replace(journal, must_balance=True)
        return replace(journal, version=journal.version + 1, leader=self._me)

    def needs_statuses(self, seen: Observation) -> bool:
        """Return whether autoscaling may have work to do, and so needs the nodes' statuses."""
        used = (node for node in seen.members.values() if node.weight or seen.slots[node.node])
        is_leaving = not all(seen.stays(node.machine) for node in used)
        has_work = self.renewed().has_work or bool(self.journal.spares or _temporary_nodes(seen))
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
        self._gone_since = {member.node: self._gone_since.get(member.node, now) for member in gone}
        self._starting_since = {
            member.node: self._starting_since.get(member.node, now) for member in starting
        }
        if not self.needs_statuses(seen):
            self.lacking = size.lacking(seen, self.journal)
            waiting = tuple(_unused_warnings(seen, self.journal))[:MAX_SENTENCES]
            return replace(self.renewed(), waiting=waiting), []
        lost = {
            node for node, since in self._gone_since.items() if now - since >= seen.replace_after_s
        }
        late = {node for node, since in self._starting_since.items() if now - since >= START_S}
        drained = (
            member for member in seen.members.values() if self.journal.emptying.get(member.node)
        )
        gone_while_draining = {member.machine for member in drained} - seen.machines.keys()
        seen = replace(seen, draining=gone_while_draining.union(seen.draining))
        this_round = _Round(self.renewed(), seen, lost, late, wall_s, self._records_when_kept)
        this_round.decide(problems)
        self.lacking, self._records_when_kept = this_round.lacking, this_round.kept
        if seen.is_minority and this_round.journal == self.renewed():
            # Most nodes do not answer, so this coordinator may itself be cut off from the cluster.
            # It does not renew the journal, which lets another coordinator take over.
            return None, []
        return this_round.journal, this_round.effects


def _temporary_nodes(seen: Observation) -> list[NodeId]:
    """Return the ids of the ring's temporary nodes, which are recognised by their derived ids."""
    drained = (member for member in seen.members.values() if not member.weight)
    return [
        member.node
        for member in drained
        if member.node == _temporary_id(seen, member.machine, member.name)
    ]


def _unused_warnings(seen: Observation, journal: Journal) -> Iterator[str]:
    """Yield messages that tell the operator why a machine or node is unused, and how to fix that.

    A machine is reported if its former data disk is missing. A node is reported if it was drained.
    """
    for machine in sorted(seen.without_disk):
        yield (
            f"a machine gets no node, because it has the address or host name of {machine} but not"
            " its disk; mount the disk, or run `dynamo-ray node replace` if it is lost"
        )
    for member in seen.members.values():
        if not member.weight and member.node not in journal.emptying:
            yield (
                f"{member.name} gets no data, because it was drained; to use it again, run"
                f" `dynamo-ray node drain {member.name} --weight 1`"
            )


@dataclass
class _Round:
    """One round of decisions to add, drain or replace nodes, from one observation of the cluster.

    journal   the next version of the journal, which the round's steps update
    effects   the actions to perform once that journal is saved
    lacking   how many more machines the cluster needs
    kept      for each node whose drain is being cancelled, the id of its membership record when it
              was asked to restore its weight
    _seen     the observed machines, ring and statuses of the nodes
    _lost     the nodes that have been gone for long enough to be replaced
    _late     the new nodes that are so slow to start that other changes no longer wait for them
    _waiting  the status messages about changes that are in progress or blocked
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
        self._replace_lost_node()
        self._remove_empty_node()
        self._remove_unstarted_node()
        self._settle_spares()
        self._publish_ending()
        self._set_weights()
        self._balance()
        self._start_nodes()
        self._waiting += _unused_warnings(self._seen, self.journal)
        self._update(waiting=tuple(dict.fromkeys([*problems, *self._waiting]))[:MAX_SENTENCES])

    def _update(self, **changes: Any) -> None:
        self.journal = replace(self.journal, **changes)

    def _is_ending(self, node: Member) -> bool:
        """Return whether the journal holds the decision to remove or replace `node`."""
        return self.journal.ending is not None and self.journal.ending.node == node.node

    def _report(self, text: str) -> None:
        """Add `text` to the journal's list of recent changes, which operators see."""
        self._update(done=(*self.journal.done, (self._wall_s, text))[-MAX_SENTENCES:])

    # ---- results of earlier rounds

    def _note_results(self) -> None:
        """Update the journal for the nodes that have joined or left since the last round."""
        seen, removals = self._seen, self._seen.placement.view.removals
        names = {member.name for member in seen.members.values()}
        for new in self.journal.starting:
            if new.node in seen.members:
                kind = "node" if new.weight else "temporary node"
                self._report(f"added {kind} {new.name} on machine {new.machine}")
                added_at = self._wall_s if new.weight else self.journal.added_at
                self._update(must_balance=True, added_at=added_at)
        starting = [
            member
            for member in self.journal.starting
            if member.name not in names and member.node not in removals
        ]
        known = {*seen.members, *(member.node for member in starting)}
        emptying = {node: weight for node, weight in self.journal.emptying.items() if node in known}
        emptying = dict.fromkeys(_temporary_nodes(seen), 0.0) | emptying
        # Forget a spare only once it has been removed, and not merely because the ring lacks it. A
        # leader that is cut off may not have heard that the spare has joined.
        spares = tuple(node for node in self.journal.spares if node not in removals)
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
        """Mark the latest replacement as finished once its node has all data and Paxos state."""
        if new := self._seen.members.get(self.journal.replacement):
            if not self._seen.has_data(new) or self._seen.lacks_votes(new):
                self._waiting.append(f"{new.name} is copying the data of the node that it replaced")
                return
            self._report(f"restored all copies on {new.name}")
        self._update(replacement=b"")

    # ---- new machines

    def _add_nodes(self) -> None:
        """Add nodes for the machines that lack them, with the most common weight in the ring."""
        seen = self._seen
        weights = Counter(member.weight for member in seen.members.values() if member.weight)
        objection = "most nodes are down" if seen.is_minority else checks.mixed_releases(seen)
        due = (
            member
            for member in seen.members.values()
            if self._is_used(member) and self._is_due(member)
        )
        lost = {
            member.machine for member in due if not checks.objection_despite_spare(seen, member)
        }
        leaving = lost | (seen.machines.keys() & seen.draining)
        for machine in list(size.vacancies(seen, self.journal, leaving, self._late)):
            if objection:
                self._waiting.append(f"machine {machine.name} gets no node, because {objection}")
            else:
                new = self._add(machine, max(weights, key=weights.__getitem__, default=1.0))
                self._update(spares=(*self.journal.spares, new.node))
        self.lacking = 0 if objection else size.lacking(seen, self.journal, {*lost, *seen.draining})
        if leaving and seen.avoid_spot and not self._has_spare():
            used = {member.machine for member in seen.members.values()}
            if any(
                machine.is_spot and machine.name not in used for machine in seen.machines.values()
            ):
                self._waiting.append(NO_SPOT)

    def _surplus_spares(self) -> list[Member]:
        """Return the spares whose machines would exceed the cluster's limit of machines."""
        surplus = size.surplus(self._seen, self.journal)
        return [member for member in surplus if member.node in self.journal.spares]

    def _settle_spares(self) -> None:
        """Turn spares into permanent nodes, or remove them if they are no longer needed.

        A spare that has been given partitions becomes permanent once no owner is leaving. A spare
        is not needed if it exceeds the limit of machines, as when the machine that it was to
        replace has come back. It is then emptied if necessary, and removed.
        """
        seen, journal, surplus = self._seen, self.journal, self._surplus_spares()
        if not journal.ending and all(seen.stays(member.machine) for member in seen.owners):
            used = {*seen.slots, *(move.target for move in seen.placement.under_way.values())}
            needless = {member.node: member.weight for member in surplus if member.node in used}
            spares = tuple(node for node in journal.spares if node not in used)
            self._update(spares=spares, emptying={**needless, **journal.emptying})
        for member in surplus:
            never_started = member.node in self._late and member.node not in self._seen.members
            is_empty = member.node in self._seen.members and self._seen.is_empty(member)
            if not self.journal.ending and (never_started or is_empty):
                text = f"removed {member.name} from machine {member.machine}, as it is not needed"
                self._update(ending=Ending(member.node, member.name, b"", text))

    def _add(self, machine: Machine, weight: float) -> Member:
        """Record a new node for `machine` in the journal. The weight 0 makes it temporary."""
        placement = self._seen.placement
        nodes = [*placement.ring.members, *self.journal.starting]
        names = [*(member.name for member in nodes), *self._seen.statuses]
        # The number in the new name also counts the nodes that have left. Their directories are
        # kept, so their names must not be used again.
        count = len(nodes) + len(placement.view.removals)
        name = f"{'n' if weight else 'temp'}{count + 1}"
        # If the name is taken, add a letter. A higher number would not do, because a later node
        # could be given that number too.
        while name in names:
            name += "x"
        if weight:
            node = id_of(placement.config.cluster_id.hex(), machine.name, name, str(count))
        else:
            node = _temporary_id(self._seen, machine.name, name)
        new = Member(node, name, machine.zone, weight, machine.name)
        self._update(starting=(*self.journal.starting, new))
        return new

    def _start_nodes(self) -> None:
        """Start each new node of the journal that has no actor yet, and report its progress."""
        for new in self.journal.starting:
            status = self._seen.statuses.get(new.name)
            if status is None and self._seen.stays(new.machine) and not self._is_ending(new):
                self.effects.append(StartNode(new))
            problem = (status or {}).get("problem")
            progress = f"cannot start ({problem})" if problem else "is starting"
            self._waiting.append(f"{new.name} on machine {new.machine} {progress}")

    def _expects_nodes(self) -> bool:
        """Return whether a new node is starting, and other changes should still wait for it."""
        coming = (member for member in self.journal.starting if self._seen.stays(member.machine))
        return any(member.node not in self._late for member in coming)

    # ---- draining machines

    def _empty_draining_machines(self) -> None:
        """Begin to empty the nodes on machines that Ray drains, if N other machines remain."""
        seen, copies = self._seen, self._seen.placement.ring.copies
        has_enough_machines = len({member.machine for member in seen.staying}) >= copies
        for member in seen.members.values():
            is_emptying = member.node in self.journal.emptying
            if member.machine in seen.draining and member.weight and not is_emptying:
                if has_enough_machines:
                    self._update(emptying={**self.journal.emptying, member.node: member.weight})
                    self._report(
                        f"began to empty {member.name}, as Ray drains machine {member.machine}"
                    )
                elif not self._expects_nodes():
                    self._waiting.append(
                        f"Ray drains machine {member.machine}, but {member.name} is not emptied,"
                        f" because fewer than {copies} other machines are up; start another machine"
                    )

    def _emptying(self) -> list[Member]:
        return [
            member for member in self._seen.members.values() if member.node in self.journal.emptying
        ]

    def _is_kept(self, node: Member) -> bool:
        """Return whether to stop draining `node`, because its machine is no longer leaving."""
        has_weight = bool(self.journal.emptying[node.node] or node.weight)
        if not has_weight or not self._seen.stays(node.machine) or self._is_ending(node):
            return False
        return node not in size.surplus(self._seen, self.journal)

    def _set_weights(self) -> None:
        """Give the weight 0 to the nodes being emptied, and restore it if a drain is cancelled."""
        records, earlier_ids, self.kept = self._seen.placement.view.nodes(), self.kept, {}
        for member in filter(self._seen.is_up, self._emptying()):
            emptying, record = self.journal.emptying, records.get(member.node)
            current_id = record_id(record) if record else b""
            if not self._is_kept(member):
                if member.weight:
                    self.effects.append(SetWeight(member.name, 0.0, current_id))
                elif self._seen.slots[member.node]:
                    self._update(must_balance=True)
            elif member.weight and (
                not current_id or current_id != earlier_ids.get(member.node, current_id)
            ):
                # The drain is cancelled, and the node has its weight and a new membership record.
                others = {node: weight for node, weight in emptying.items() if node != member.node}
                self._update(emptying=others, must_balance=True)
                self._report(f"kept {member.name}, as machine {member.machine} stays")
            else:
                # The drain is cancelled. Set the weight even if the node still has it, because an
                # earlier request for the weight 0 may yet arrive. Setting the weight gives the node
                # a new membership record, and the node then ignores that request.
                self.kept[member.node] = current_id
                self.effects.append(
                    SetWeight(member.name, member.weight or emptying[member.node], current_id)
                )

    def _remove_empty_node(self) -> None:
        """Decide to remove one drained node that has handed over all its data.

        A node on a healthy machine stays while a lost node may still need it as a replacement.
        """
        seen = self._seen
        for member in self._emptying():
            may_be_needed = seen.stays(member.machine) and any(map(seen.is_gone, seen.missing))
            if self.journal.ending or member.weight or self._is_kept(member) or may_be_needed:
                continue
            if seen.is_empty(member):
                text = f"removed {member.name} from machine {member.machine}, as it is empty"
                self._update(ending=Ending(member.node, member.name, b"", text))
            else:
                self._waiting.append(f"{member.name} is removed once it has handed over its data")

    def _remove_unstarted_node(self) -> None:
        """Remove a node that was added only to rebuild a dead node's data, but never started.

        Does nothing while a node on a lost machine still awaits replacement.
        """
        if self.journal.ending or any(map(self._seen.is_gone, self._seen.missing)):
            return
        for member in self.journal.starting:
            if not member.weight and member.node in self._late:
                text = f"removed {member.name} from machine {member.machine}, as it did not start"
                self._update(ending=Ending(member.node, member.name, b"", text))
                return

    # ---- lost machines

    def _replace_lost_node(self) -> None:
        """Decide to replace or remove a node whose machine is gone, or report why it must wait."""
        seen = self._seen
        for member in filter(seen.is_gone, [*seen.members.values(), *self.journal.starting]):
            if not self._is_used(member) or self._is_ending(member):
                continue
            # If the node is due for replacement, as it soon is after a shutdown, report a safety
            # objection before any remaining waiting time, because waiting would not resolve it.
            why = self._is_due(member) and self._objection(member)
            if (
                why := why
                or self._too_early(member)
                or self._objection(member)
                or self._decide_ending(member)
            ):
                verb = "replaced" if seen.slots[member.node] else "removed"
                cause = self._shutdown_of(member) or "is gone"
                self._waiting.append(
                    f"machine {member.machine} {cause}, but {member.name} is not {verb},"
                    f" because {why}"
                )

    def _is_used(self, node: Member) -> bool:
        """Return whether `node` has a weight or partitions, or is being emptied by autoscaling."""
        # Any other node was drained by an operator. Its machine may be away for maintenance, so
        # autoscaling leaves it alone.
        return (
            bool(node.weight or self._seen.slots[node.node]) or node.node in self.journal.emptying
        )

    def _shutdown_of(self, node: Member) -> str:
        """Return a phrase that says why `node`'s machine was shut down, or "" if it was not."""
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
        """Return whether a machine is available to take the place of a lost one.

        A recently added machine counts even if it already holds some data. The result is also True
        if the cluster has reached its limit of machines, because no further one will be added.
        """
        seen, added_at = self._seen, self.journal.added_at
        is_full = 0 < seen.limit <= len({member.machine for member in seen.staying})
        is_recent = bool(added_at) and self._wall_s - added_at < REPLACE_AFTER_S
        return (
            is_full or is_recent or self._expects_nodes() or any(map(seen.is_unused, seen.staying))
        )

    def _too_early(self, node: Member) -> str:
        """Return why the missing `node` still gets time to come back, or "" if its time is up."""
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
        """Return why it is not safe to replace `node` now, or "" if it is safe."""
        why = checks.objection(self._seen, node)
        if why and self._expects_nodes() and why == checks.no_place(self._seen, node):
            return NOT_UP_YET
        return why or self._other_change(node)

    def _other_change(self, node: Member) -> str:
        if self.journal.ending or self.journal.replacement not in (b"", node.node):
            return "another node is being replaced or removed"
        return ""

    def _decide_ending(self, lost: Member) -> str:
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
        """Return the temporary or drained nodes that are not up, although their machines stay."""
        seen, nodes = self._seen, [*self.journal.starting, *self._emptying()]
        return [
            member
            for member in nodes
            if not member.weight and seen.stays(member.machine) and not seen.is_up(member)
        ]

    def _replacement(self, lost: Member) -> Member | None:
        """Return a spare node to replace the dead node `lost`, or None if no spare is ready.

        If there is no suitable spare, this may request a temporary one on a machine already in use.
        A temporary spare exists only to rebuild the lost data and pass it on to the other nodes.
        """
        seen, ring = self._seen, self._seen.placement.ring
        temporary = [member for member in self._emptying() if seen.stays(member.machine)]
        spares = list(filter(seen.is_unused, [*seen.staying, *temporary]))
        for member in spares:
            if not crowded_by(ring, lost, member) or member in temporary:
                return member
        if self._expects_nodes():
            return None
        failed = {member.machine for member in self._failed_temporary()}
        untried = seen.staying if len(failed) < MAX_TEMPORARY else []
        hosts = [
            member
            for member in untried
            if member.machine not in failed and seen.has_room_beside(member)
        ]
        if not (names := dict.fromkeys(member.machine for member in [*spares, *hosts])):
            return None
        by_cores = seen.placement.config.nodes_per_machine == CORES
        home = machine_for_replacement(
            ring, lost, [seen.machines[name] for name in names], by_cores
        )
        spare = next((member for member in spares if member.machine == home.name), None)
        if spare is None:
            new = self._add(home, 0.0)
            self._update(emptying={**self.journal.emptying, new.node: 0.0})
        return spare

    def _publish_ending(self) -> None:
        """Announce the removal or replacement that the journal holds, once it is safe."""
        seen, ending = self._seen, self.journal.ending
        if ending is None or ending.node in seen.placement.view.removals:
            return
        # Check the decision again. An earlier leader may have made it, and the cluster may have
        # changed since.
        if old := seen.members.get(ending.node):
            has_copies = seen.slots[old.node] or not (seen.is_empty(old) or seen.is_gone(old))
            would_lose_copies = has_copies and not ending.replacement
            if would_lose_copies or ending.replacement in seen.placement.view.removals:
                self._update(ending=None)
                return
            if ending.replacement and (why := self._prepare_replacement(old, ending)):
                self._waiting.append(f"the replacement of {old.name} waits, because {why}")
                return
        # Publish the whole view and not just the removal. The other members may not know yet who
        # has taken over the leaving node's slots, if only that node has recorded it.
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
        if slots := [
            slot for slot in placement.ring.slots_of(old.node) if slot // copies not in busy
        ]:
            if why := checks.owners_lack_data(seen, old) or checks.owners_lack_votes(seen, old):
                return why
            self._move(dict.fromkeys(slots, replacement.node))
        return f"{old.name} is back, and first hands its data to {replacement.name}"

    # ---- moves

    def _move(self, targets: Mapping[int, NodeId]) -> None:
        """Request the transfer of each slot in `targets` to the node that is given for it."""
        wall_ms, version = int(self._wall_s * 1000), self.journal.version
        stamp = wall_ms.to_bytes(6, "big") + version.to_bytes(8, "big")
        view = self._seen.placement.with_transfer_requests(targets.items(), stamp)
        self.effects.append(Publish(view))

    def _slots_to_drain(self) -> list[int]:
        """Return the slots that must move off the machines that Ray drains, and can move now."""
        seen, ring = self._seen, self._seen.placement.ring
        # A node that is being replaced gives its slots only to its replacement.
        sources = (
            member for member in seen.owners if seen.is_up(member) and not self._is_ending(member)
        )
        drained = (
            member for member in sources if member.machine in seen.draining and not member.weight
        )
        # Skip partitions that already have a transfer under way. All transfers of a partition must
        # come from one plan, because only that keeps its copies on different machines.
        busy = {slot // ring.copies for slot in seen.placement.under_way}
        return [
            slot
            for member in drained
            for slot in ring.slots_of(member.node)
            if slot // ring.copies not in busy
        ]

    def _drain(self, slots: Sequence[int]) -> None:
        """Move `slots` off their draining machines, without rebalancing the rest of the ring."""
        if targets := drain_moves(self._seen, slots, self.journal.ending):
            self._move(targets)
            self._waiting.append(MOVING)
        if len(targets) < len(slots):
            self._waiting.append(
                "some partitions stay on draining machines, because they have fewer than W live"
                " copies, or no other machine can take them"
            )

    def _balance(self) -> None:
        """Move partitions so that each node's share matches its weight, if the journal asks for it.

        A rebalance normally waits until all nodes serve and no other change is in progress.
        Partitions on draining machines are urgent, and move without waiting.
        """
        seen, journal, placement = self._seen, self.journal, self._seen.placement
        is_weighing = any(isinstance(effect, SetWeight) for effect in self.effects)
        if not journal.must_balance or is_weighing:
            return
        copies, to_drain = placement.ring.copies, self._slots_to_drain()
        urgent = {slot // copies for slot in to_drain}
        used = [
            member for member in seen.members.values() if member.weight or seen.slots[member.node]
        ]
        away = listed(member for member in used if not seen.is_serving(member))
        not_up = listed(member for member in used if not seen.is_up(member))
        if placement.under_way:
            self._waiting.append(MOVING)
        if journal.ending or (urgent and not_up):
            self._drain(to_drain)
            return
        if placement.under_way and not urgent:
            return
        held_message = f"partitions are not moved while nodes are not up ({away or not_up})"
        # Wait while nodes are away or other changes are in progress. This also keeps a new node
        # free of partitions, so that it can still replace a missing node.
        has_surplus = any(map(seen.is_up, self._surplus_spares()))
        is_changing = journal.replacement or self._expects_nodes() or has_surplus
        if not urgent and (away or is_changing):
            self._waiting += [held_message] if away else []
            return
        plan = plan_rebalance(placement.ring)
        serving = {member.node for member in used if seen.is_serving(member)}
        read_only = {node for node in serving if not seen.is_up(seen.members[node])}
        ready = urgent if placement.under_way else {move.partition for move in plan.moves}
        ready -= {slot // copies for slot, node in plan.targets.items() if node in read_only}
        # Also skip the partitions whose source node is read-only. A source must write to its disk
        # too, so the transfer would get stuck and hold up later ones.
        ready -= {slot // copies for slot in plan.targets if plan.before.slots[slot] in read_only}
        targets = {slot: node for slot, node in plan.targets.items() if slot // copies in ready}
        if not plan.moves:
            self._update(must_balance=False)
        elif targets and not plan.under_replicated(serving, placement.config.settings.w):
            self._move(targets)
            self._waiting.append(MOVING)
        elif not_up:
            self._waiting.append(held_message)
