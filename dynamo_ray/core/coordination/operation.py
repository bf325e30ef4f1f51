"""A put or get in flight at a coordinator, with its open calls and its deadlines."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from dynamo_ray.core.coordination.base_coordinator import KeyGroup
from dynamo_ray.core.coordination.combined_reply import CallResult, CombinedReply, Failed
from dynamo_ray.core.coordination.fairness import QueuedRequest
from dynamo_ray.core.coordination.get import Get
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.requests import GetRequest, Group, PutRequest, RoutingContext
from dynamo_ray.core.coordination.rerouting import TRIES, Part, reroute
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import OperationEffect, PutOutcome, Send
from dynamo_ray.core.messages.messages import Code, Fetched, Merge, Merged, Mint, Minted, Refused
from dynamo_ray.core.messages.unions import DataRequest
from dynamo_ray.core.versions.digests import with_value
from dynamo_ray.core.versions.version import siblings


class NodeCall(NamedTuple):
    """A request that a coordinator sent to a node.

    `send` is the request as first planned. `part` has the actual destination and keys, which a ring
    change can alter. If the keys were split among several nodes, `combined` collects their replies.
    `tries` grows each time that a node refuses it for its epoch.
    """

    send: Send[DataRequest]
    part: Part
    combined: CombinedReply | None = None
    tries: int = 1

    @property
    def node(self) -> bytes:
        return self.part.node


class Operation(KeyGroup):
    """A put or get in flight, for those keys of a client request that have the same owners.

    Its `state_machine` knows only the owners at its start, which `group` has with their epoch. If
    the ring changes, this class redirects the messages, and passes replies off as the old owners'.
    """

    __slots__ = (
        "begun_ms",
        "end",
        "group",
        "has_digests",
        "has_siblings",
        "minted_by",
        "reached",
        "ring",
        "state_machine",
        "suspected",
    )
    results: PutRequest | GetRequest

    def __init__(
        self,
        request: QueuedRequest,
        results: PutRequest | GetRequest,
        group: Group,
        routing: RoutingContext,
    ) -> None:
        rows, owners, machine = group.rows, group.owners, group.state_machine
        reads = len(rows) if isinstance(machine, Get) else 0
        super().__init__(request, results, rows, owners, group.weight, reads, request.deadline)
        self.group = group
        self.state_machine: Put | Get = machine
        self.begun_ms = 0  # the wall time at its start, from which a get measures ages
        # After this time no message is sent or takes effect. Otherwise a long-delayed write could
        # bring back a key after its tombstone was removed (rule joint-removal).
        self.end = self.deadline + 2 * routing.settings.times.linger_s
        # The suspected nodes and the ring at the start, to detect later changes.
        self.suspected = routing.suspected
        self.ring = routing.ring
        # For each node that was sent messages, the nodes for which they were meant. This keeps one
        # copy from counting for two owners.
        self.reached: dict[bytes, set[bytes]] = {}
        # Whether a node has answered the mint with the key's other versions, as for a retry.
        self.has_siblings = False
        self.has_digests = False  # whether a node has answered the get with a digest
        # For each node for which a mint was meant, the node that has answered it.
        self.minted_by: dict[bytes, bytes] = {}

    @property
    def minter(self) -> bytes:
        """The node that has minted the put, also if the mint was rerouted, or b"" if none has."""
        assert isinstance(self.state_machine, Put)
        return self.minted_by.get(self.state_machine.minter, b"")

    def is_obsolete(self, send: Send[DataRequest]) -> bool:
        if not isinstance(send.message, Mint):
            return False
        return not (isinstance(self.state_machine, Put) and self.state_machine.mints_at(send.node))

    def parts(self, send: Send[DataRequest], ring: Ring) -> list[Part]:
        if ring is not self.ring and self._may_reroute(send, ring):
            parts = reroute(ring, self.owners, send.node, send.message)
            if parts and self._is_free(parts, send):
                return parts
        return [Part(None, send.node, send.message, self.group.epoch)]

    def is_newly_suspected(self, send: Send[DataRequest], routing: RoutingContext) -> bool:
        """Return whether a message's node has become suspected, and has no healthy successor."""
        if send.node not in routing.suspected or send.node in self.suspected:
            return False
        return any(part.node in routing.suspected for part in self.parts(send, routing.ring))

    def must_split(self, send: Send[DataRequest], ring: Ring) -> bool:
        message = send.message
        if ring is self.ring or not isinstance(message, Mint):
            return False
        return len({ring.owners(partition) for partition in message.partitions}) > 1

    def may_restart(self, outcome: PutOutcome, routing: RoutingContext, now: float) -> bool:
        """Return whether a put with too few copies can be repeated at its minter for new owners."""
        put, ring = self.state_machine, routing.ring
        assert isinstance(put, Put)
        stored = sum(one.code == Code.UNKNOWN and one.received > 0 for one in outcome.failures)
        if ring is self.ring or stored < len(self.rows) or now >= self.deadline:
            return False
        # Only the minter can recognise the put. Without it, a second version would be certain.
        present = {ring.owners(partition) for partition in put.partitions}
        is_owner = all(self.minter in owners for owners in present)
        return present != {self.owners} and is_owner and self.minter not in routing.suspected

    def retry_parts(
        self, call: NodeCall, ring: Ring, suspected: frozenset[bytes]
    ) -> list[Part] | None:
        """Readdress the refused request `call` to its keys' owners in the new `ring`.

        Returns one message per new owner. Returns None if no retry is possible, for example because
        a new owner is suspected to be down.
        """
        send = call.send
        if call.tries >= TRIES or self.is_obsolete(send) or not self._may_reroute(send, ring):
            return None
        parts = reroute(ring, self.owners, send.node, send.message, call.part.rows)
        nodes = {part.node for part in parts or ()}
        return parts if suspected.isdisjoint(nodes) and self._is_free(parts or (), send) else None

    def on_sent(self, call: NodeCall) -> None:
        self.reached.setdefault(call.part.node, set()).add(call.send.node)

    def on_end(self, call: NodeCall, reply: CallResult) -> list[OperationEffect]:
        machine, node, message = self.state_machine, call.send.node, call.send.message
        if isinstance(reply, Refused) and reply.code != Code.UNKNOWN:
            return machine.on_refused(node, reply.code, message, reply.text)
        if isinstance(machine, Put):
            if isinstance(reply, Merged):
                return machine.on_merged(node, reply)
            if isinstance(reply, Minted):
                if isinstance(message, Mint) and message.digest_above:
                    reply = replace(
                        reply, states=[*map(with_value, reply.states, message.values, strict=False)]
                    )
                if reply.contexts:
                    self.has_siblings |= any(siblings(x) > 1 for x in reply.states if x)
                self.minted_by[node] = call.node
                return machine.on_minted(node, reply)
        elif isinstance(reply, Fetched):
            if reply.ticket and call.node != node:  # it would be taken for the old owner's
                reply = replace(reply, ticket=b"")
            return machine.on_fetched(node, reply)
        maybe_applied = reply.maybe_applied if isinstance(reply, Failed) else True
        return machine.on_failure(node, maybe_applied, message)

    def _may_reroute(self, send: Send[DataRequest], ring: Ring) -> bool:
        # Rule joint-removal: a replaced node may hold values whose tombstones are gone. What it
        # returned keeps the epoch under which it was read, so the present owners refuse it.
        if not isinstance(send.message, Merge):
            return True
        if isinstance(self.state_machine, Get):
            return False
        return not self.has_siblings or {one.node for one in ring.members} >= set(self.reached)

    def _is_free(self, parts: Sequence[Part], send: Send[DataRequest]) -> bool:
        # The messages `parts` may replace `send` only if no node would count twice in the quorum.
        others = _held_by(parts) - _held_by([send])
        return all(self.reached.get(node, set()) <= {send.node} for node in others)


def calls_of(
    send: Send[DataRequest], parts: Sequence[Part], before: NodeCall | None = None
) -> list[NodeCall]:
    """Return a NodeCall record for each of `parts`, the per-node pieces of the message `send`.

    If the parts are a retry, `before` is the earlier call that a node refused.
    """
    if before is None and len(parts) == 1:
        return [NodeCall(send, parts[0])]
    combined, tries = (before.combined, before.tries + 1) if before is not None else (None, 1)
    if combined is None and len(parts) > 1:
        combined = CombinedReply(send)
    if combined is not None:
        combined.add(parts)
    return [NodeCall(send, part, combined, tries) for part in parts]


def _held_by(sent: Iterable[Part | Send[DataRequest]]) -> set[bytes]:
    """Return the recipients of the messages `sent`, plus the intended owners of hinted writes."""
    return {
        node for one in sent for node in (one.node, getattr(one.message, "hint_for", b"")) if node
    }
