"""The state machine of a put: one owner assigns the version, and the other owners get copies.

A put normally takes three steps (Dynamo §4.5). The *owners* of a key are its N replicas.

1. The coordinator sends `Mint` to one owner. That node *mints* the put: it creates the new version,
   stores it, and replies with `Minted`. It is then called the *minter*.
2. The coordinator sends the version to the other owners in a `Merge`. Each of them stores its copy,
   and replies with `Merged`.
3. The client gets its answer once W nodes, including the minter, have stored the version at the
   cluster's durability level. The remaining copies may arrive after the answer.

If the C extension is loaded, native/coordinator/replies.c takes these steps for a healthy put, and
this file does not run. When a node is late, refuses or becomes suspected, `take_over` in
base_coordinator.py replays the put here. If C has already answered the put, its missing copies are
sent in a batch instead (late_copies.py). Some puts begin here, such as those that are retried,
traced or queued. tests/native/test_coordinator_fast_path.py checks that C and Python agree.

**If an owner is down or overloaded**, a *stand-in* (a fallback node) gets its copy, with a hint
that names the owner (Dynamo §4.6). A *strict* put uses stand-ins too, but counts only owners
towards W. Any other put counts stand-ins once it can no longer expect W owners to reply, and its
result is then *degraded*. If too few nodes are healthy at the start, the put fails and nothing is
sent. If an unsuccessful put may have been applied, its outcome is "unknown" (rule known-outcomes in
docs/internals/invariants.md).

**If an owner hangs**, it is first *late*, after 10 ms or more (hedging.py). It becomes *suspected*
after 0.6 to 2.4 s by default (core/membership/detector.py), which may be after the put's deadline.
coordinator.py passes these events to the put, like all others. The put reacts as follows:

    event       The owner was asked to mint.         The owner was sent a copy.

    late        The put is *hedged*: the next        Nothing happens, because the other
                healthy owner is asked to mint       copies may reach W without this owner.
                too. A stand-in is never asked.

    suspected   The next node of `minters` in        A stand-in gets the copy, even if the
                routing.py is asked. That may be a   client has its answer. A strict put that
                stand-in, unless the put is strict.  needs the owner for W waits for the owner.

    it wakes    The owner usually drops the mint     The owner's reply counts, but the owner
                as too late. If two nodes do mint,   and its stand-in together count as only
                the first to reply is the minter.    one copy.
                Repairs then spread the second
                version.

    deadline    If no node has minted, the outcome   If there are fewer than W copies, the
                is "unknown".                        outcome is "unknown".

If two nodes have minted one put, clients show the two versions as one value
(core/versions/duplicate_puts.py). After the put has closed, hinted handoff and anti-entropy bring
the owner up to date. The methods of `Put` describe the rarer cases.
"""

from collections.abc import Sequence
from dataclasses import replace
from enum import Enum
from itertools import islice

from dynamo_ray.core.coordination.minted_keys import (
    OVERLOADED_TEXT,
    READ_ONLY_TEXT,
    MintedKeys,
    may_succeed_elsewhere,
)
from dynamo_ray.core.coordination.minting import MintAttempts
from dynamo_ray.core.coordination.routing import Route, StandIns
from dynamo_ray.core.messages.effects import Done, OperationEffect, Send
from dynamo_ray.core.messages.messages import (
    BUSY,
    Code,
    Merge,
    Merged,
    Mint,
    Minted,
)
from dynamo_ray.core.messages.sizes import adds_many_siblings
from dynamo_ray.core.messages.unions import DataRequest

NO_MEMORY = "the nodes' memory is full"
MERGED = Merged()
# A put may end with one of these codes only if no node has applied it.
NOT_APPLIED = frozenset({Code.UNAVAILABLE, Code.NO_MEMORY, Code.OVERLOADED, Code.EXPIRED})


class Phase(Enum):
    MINTING = 1
    REPLICATING = 2
    CLOSED = 3


class Put:
    """The state machine for a batch of puts whose keys have the same preference list.

        MINTING ──first Minted──► REPLICATING ──answered, no reply awaited──► CLOSED
           └──────no node can mint, all keys are refused, or the deadline───────┘

    Each event returns effects for the coordinator to perform: `Send` for a message to a node, and
    `Done` for the client's answer. The client is `answered` exactly once: when W copies are stored,
    when W copies have become impossible, or at the deadline. Replication continues after the
    answer, for up to `times.linger_s`. A CLOSED put ignores replies.

    While the put is MINTING, `_minting` has the nodes that are being asked to mint (minting.py),
    `_silent` has those that became suspected meanwhile, and `_acks` is empty. While the put is
    REPLICATING, the minter begins in `_acks`. Each node that is sent a copy moves between these
    sets, normally along the first line:

        _pending ─┬─ Merged ─────► _acks
                  ├─ suspected* ─► _silent ── Merged ──► _acks
                  ├─ busy* ──────► _deferred, if no stand-in counts ── a tick ──► _pending
                  └─ failed* ────► forgotten

        * A stand-in gets the copy, and enters `_pending` and `_hint_for`. If no stand-in is free,
          the owner enters `_uncovered`.

    An owner that was suspected from the start is sent nothing, and a stand-in gets its copy at
    once. A strict put keeps such an owner in `_skipped`, and tries it after all if the other owners
    are too few, or once a tick has passed. The minter is in both `_acks` and `_pending` while it
    is being sent a marker.

    The owners in `slow` are asked to mint only after the other healthy owners. `maybe_applied`
    means that an earlier attempt may already have applied the puts.
    """

    # These fields have class-level defaults, which saves time because most puts change few of them.
    _phase = Phase.MINTING
    answered = False
    _reason = ""  # The explanation that the client gets if the put fails.
    _failure_code = Code.UNAVAILABLE  # The outcome if the put fails without being applied.
    # A node that has refused to mint all the keys, and its reply. Once this is set, the put waits
    # for the mints in progress but asks no further node.
    _refusal: tuple[bytes, Minted] | None = None
    # The owners whose copy has gone nowhere, because no stand-in was free to take it.
    _uncovered: tuple[bytes, ...] = ()
    # The stand-ins that have refused a copy because their storage for hints is full.
    _full_stand_ins: tuple[bytes, ...] = ()
    # The stand-ins that must take their copy even if their storage for hints is full, because the
    # put cannot reach W copies otherwise.
    _needed: frozenset[bytes] = frozenset()
    # The suspected owners to which a strict put has sent no copy yet. It may still need them for W.
    _skipped: tuple[bytes, ...] = ()
    # True if the put succeeds with replies that would not have been enough for a strict put.
    _is_degraded = False

    def __init__(
        self,
        mint: Mint,
        route: Route,
        w: int,
        strict: bool = False,
        slow: frozenset[bytes] = frozenset(),
        maybe_applied: bool = False,
    ) -> None:
        self._maybe_applied = maybe_applied
        self._mint = mint
        self._route = route  # The preference list, and the nodes that were suspected at the start.
        self._w = w
        self._strict = strict
        self._minting = MintAttempts(route, strict, slow)
        self._stand_ins = StandIns(route)
        # Maps each stand-in to the owner whose copy it holds.
        self._hint_for: dict[bytes, bytes] = {}
        self._pending: set[bytes] = set()  # The nodes that were sent a copy and have not replied.
        # The nodes that became suspected while the put waited for them. Their replies still count.
        self._silent: set[bytes] = set()
        # The nodes that could not accept their copy, and will be sent it again at a later tick.
        self._deferred: set[bytes] = set()
        self._retry_ticks = 0
        self._acks: set[bytes] = set()  # The nodes that have stored the put.
        self._removed: frozenset[bytes] = frozenset()  # The owners that have left the cluster.
        self._results = MintedKeys(mint)
        self.minter = b""  # The node whose version is replicated; normally the first to reply.

    # ---- events of a healthy put

    def start(self) -> list[OperationEffect]:
        """Ask the first node to mint, or fail at once if fewer than W nodes are healthy."""
        assert self._phase is Phase.MINTING and self._w > 0
        alive = self._count_reachable()
        return self._give_up(alive) if alive < self._w else self._mint_at_next()

    def on_minted(self, node: bytes, minted: Minted) -> list[OperationEffect]:
        """Handle `node`'s reply to a mint. The first reply's version is sent to the other owners.

        If `node` has refused the keys while a second node is being asked, the second node may still
        mint them, so the answer waits for its reply. If the second node becomes suspected before it
        replies, the outcome of the refused keys is "unknown".
        """
        self._minting.on_end(node)
        if minted.now_ms:
            self._results.on_time(minted.now_ms)
        if self._phase is Phase.REPLICATING:
            self._results.on_late(minted)
        if self._phase is not Phase.MINTING:
            return self._check_quorum()
        self._silent.discard(node)
        if self._minting.in_progress and may_succeed_elsewhere(minted):
            self._refusal = node, minted
            return []
        return self._first_minted(node, minted)

    def on_merged(self, node: bytes, merged: Merged = MERGED) -> list[OperationEffect]:
        """Count the copy that `node` has stored, and answer the client if that makes a quorum."""
        self._silent.discard(node)
        self._pending.discard(node)
        if merged.now_ms:
            self._results.on_time(merged.now_ms)
        if self._phase is Phase.REPLICATING:
            self._acks.add(node)
        return self._check_quorum()

    # ---- events of slow, failed and changed nodes

    def on_late(self, node: bytes) -> list[OperationEffect]:
        """Hedge a late mint: if every node that was asked is late, ask the next healthy owner too.

        Hedges are limited by a budget (hedging.py). A batch is not hedged if it has over 64 keys,
        or adds many siblings.
        """
        if self._phase is not Phase.MINTING or adds_many_siblings(self._mint):
            return []
        return self._mint_at_next() if self._minting.on_late(node) else []

    def on_suspected(self, node: bytes) -> list[OperationEffect]:
        """Send the put to another node in place of `node`, which is now suspected to be down.

        If `node` replies after all, its reply still counts.

        A node that answers pings but no writes is not suspected, but becomes *overdue* after 0.3 s
        or more. The coordinator then calls this method too, for an unanswered put of any size.
        """
        if self._phase is Phase.MINTING and self._minting.on_end(node):
            self._silent.add(node)
            return self._mint_at_next() if self._minting.is_stuck else []
        if self._phase is not Phase.REPLICATING:
            return []
        self._maybe_applied |= node in self._minting.in_progress
        if node not in self._pending:
            return self._check_quorum()
        effects = self._replace(node) or []
        self._silent.add(node)
        return effects + self._check_quorum()

    def on_failure(
        self, node: bytes, maybe_applied: bool = True, request: DataRequest | None = None
    ) -> list[OperationEffect]:
        """Try another node, because the call to `node` has ended without success."""
        if self._phase is Phase.MINTING:
            return self._not_minted(node, maybe_applied)
        if isinstance(request, Mint) and self._minting.on_end(node):
            self._maybe_applied |= maybe_applied
            return self._check_quorum()
        is_over = self._phase is Phase.CLOSED or isinstance(request, Mint)
        effects = None if is_over else self._replace(node)
        return [] if effects is None else effects + self._check_quorum()

    def on_refused(
        self, node: bytes, code: int, request: DataRequest | None = None, text: str = ""
    ) -> list[OperationEffect]:
        """Handle a request that `node` has refused to apply: repeat it, or try another node."""
        if isinstance(request, Mint) and code == Code.EXPIRED and self.mints_at(node):
            if self._minting.on_dropped(node) and self._refusal is None:
                return [Send(node, request)]
        self._note_refusal(code, text)
        if code == Code.HINTS_FULL and isinstance(request, Merge):
            self._full_stand_ins += (node,)
        if code in BUSY and self._phase is Phase.REPLICATING and not isinstance(request, Mint):
            return self.on_deferred(node)
        return self.on_failure(node, code == Code.TOO_LONG, request)  # only the reply was too long

    def on_unsent(self, send: Send[DataRequest]) -> list[OperationEffect]:
        """Handle a request that was not sent, because its node became suspected after the start.

        For example, an owner hangs in a mint and becomes suspected. Another node mints, and the
        hung owner is then due a copy like any other owner. This method gives that copy to a free
        stand-in. If no stand-in is free, or the put is strict, the owner's copy is retried until
        the put is answered.
        """
        if isinstance(send.message, Merge):
            return self.on_deferred(send.node)
        return self.on_failure(send.node, False, send.message)

    def on_deferred(self, node: bytes) -> list[OperationEffect]:
        """Handle a node that cannot store the put now: use a stand-in, or resend later."""
        effects = self._replace(node) if self._phase is Phase.REPLICATING else None
        if effects is None:
            return []
        if not effects or (self._strict and node in self._route.owners):
            self._deferred.add(node)
        return effects + self._check_quorum()

    def retry_deferred(self) -> list[OperationEffect]:
        """Resend the put to nodes that were busy, and to owners that were skipped as suspected.

        The coordinator calls this at each tick while `has_deferred` is true.
        """
        # Skipped owners are tried only from the second call on, so that the healthy owners have had
        # a whole tick to make the quorum without them.
        if self._retry_ticks:
            self._deferred.update(self._skipped)
            self._skipped = ()
        self._retry_ticks += 1
        # Back off by resending only at ticks 1, 2, 4, 8 and so on.
        if self._retry_ticks.bit_count() != 1:
            return []
        deferred = sorted(self._deferred)
        self._deferred = set()
        return [effect for node in deferred for effect in self._send(node)]

    def on_split(self, node: bytes) -> bool:
        """Handle `node`'s reply that the batch's keys no longer have the same preference list.

        Returns whether the batch may be split and resent now. It may not while a hedged attempt is
        pending at another node, because applying the puts twice would create siblings.
        """
        self._minting.requeue(node)
        return not self._minting.in_progress

    def on_removed(self, nodes: frozenset[bytes]) -> list[OperationEffect]:
        """Stop counting the copies of owners that left the cluster, and send to their successors.

        If a change of owners leaves too few copies, the coordinator may retry with a new `Put`
        (`Operation.may_restart`).
        """
        # The new owner needs its own copy of this put, because it may have copied the partition
        # before the other owners had stored the put.
        removed_owners = nodes.intersection(self._route.owners)
        acknowledged = (
            sorted(self._acks & removed_owners) if self._phase is Phase.REPLICATING else []
        )
        self._removed |= removed_owners
        self._acks -= removed_owners
        return [effect for node in acknowledged for effect in self._send(node)]

    def on_expired(self, node: bytes, request: DataRequest) -> list[OperationEffect]:
        """Answer the client, because `node` has refused a request as past the client's deadline."""
        if isinstance(request, Mint) and self._phase is Phase.MINTING:
            self._minting.on_end(node)
            self._silent.discard(node)
            if not self._may_have_unseen_version:
                return self._mint_at_next() if self._refusal else self._end(Code.EXPIRED, 0)
        return self.on_deadline()

    def on_deadline(self) -> list[OperationEffect]:
        """Answer at the client's deadline. If already answered, stop waiting for late copies."""
        if self.answered:
            self._phase = Phase.CLOSED
            return []
        self._maybe_applied = self._may_have_unseen_version
        # The put has a quorum. It was waiting only for a further owner's reply, or to learn whether
        # a second node also refuses the keys that the minter has refused.
        if self._has_quorum(self._acks):
            return self._on_quorum(self._count_copies(self._acks))
        return self._end(Code.UNKNOWN, self._count_copies(self._acks), self._phase is Phase.MINTING)

    # ---- step 1: mint

    def _count_reachable(self) -> int:
        """Count the healthy owners. Unless the put is strict, add healthy stand-ins up to W."""
        owners = len(self._route.healthy_owners)
        if self._strict or owners >= self._w:
            return owners
        return owners + len(list(islice(self._route.healthy_candidates, self._w - owners)))

    def _mint_at_next(self) -> list[OperationEffect]:
        """Ask the next node to mint. If none is left, wait for those already asked, or give up."""
        assert self._phase is Phase.MINTING
        if self._refusal is not None:
            return [] if self._minting.in_progress else self._first_minted(*self._refusal)
        is_resend = self._mint.again or self._may_have_unseen_version
        minter = self._minting.next()
        if minter is None:
            return [] if self._minting.in_progress or self._silent else self._give_up(0)
        message = replace(self._mint, again=True) if is_resend else self._mint
        if minter not in self._route.owners:
            assert not self._strict, "a strict put is minted at an owner"
            owner = self._owner_without_copy()
            self._stand_ins.use(minter)
            self._hint_for[minter] = owner
            message = replace(message, hint_for=owner)
        return [Send(minter, message)]

    @property
    def _may_have_unseen_version(self) -> bool:
        """Whether a node that has not replied may have minted the put, or may yet do so."""
        return self.maybe_applied or self._minting.in_progress != ()

    def _owner_without_copy(self) -> bytes:
        taken = set(self._hint_for.values())
        owners = self._route.owners
        return next((owner for owner in owners if owner not in taken), owners[0])

    def _not_minted(self, node: bytes, maybe_applied: bool) -> list[OperationEffect]:
        """Handle a failed mint at `node`: ask the next node, unless another may reply in time."""
        if not self._minting.on_end(node) and node not in self._silent:
            return []
        self._silent.discard(node)
        self._maybe_applied = self._maybe_applied or maybe_applied
        return self._mint_at_next() if self._minting.is_stuck else []

    def _first_minted(self, node: bytes, minted: Minted) -> list[OperationEffect]:
        """Make `node` the minter, and send its version to the other owners."""
        assert not self._acks and not self.answered
        self._maybe_applied = self.maybe_applied
        self._phase = Phase.REPLICATING
        self.minter = node
        self._silent = set()
        # If another node may have minted this put too, a marker that says so is added to the key's
        # clock. The minter's own state lacks that marker, so the minter then gets a copy as well.
        lacks_marks = self._results.on_minted(minted, self._may_have_unseen_version)
        if not self._results.live:
            return self._end(Code.OK, 0, close=True)
        if node in self._removed:  # it does not count, and its successor gets the copy
            return self._send(node) + self._replicate(node)
        self._acks.add(node)
        to_minter = self._send(node) if lacks_marks else []
        return to_minter + self._replicate(node) + self._check_quorum()

    # ---- step 2: replicate

    def _replicate(self, minter: bytes) -> list[OperationEffect]:
        """Send a copy to each owner that lacks one, or to a stand-in if the owner is suspected."""
        effects: list[OperationEffect] = []
        covered_owner = self._hint_for.get(minter)
        for owner in self._route.owners:
            if owner in (minter, covered_owner):
                continue
            if owner in self._route.suspected:
                self._skipped += (owner,) if self._strict else ()
                effects += self._stand_in_for(owner)
            else:
                effects += self._send(owner)
        return effects

    def _send(self, node: bytes) -> list[OperationEffect]:
        assert self._phase is not Phase.MINTING
        self._pending.add(node)
        merge = self._results.merge_for(self._hint_for.get(node))
        return [Send(node, replace(merge, is_needed=True) if node in self._needed else merge)]

    def _replace(self, node: bytes) -> list[OperationEffect] | None:
        """Send the put to a stand-in, because `node` has not stored it.

        Returns the effects, or None if no request to `node` was outstanding.
        """
        if node in self._silent:  # A stand-in was already tried when `node` became suspected.
            self._silent.discard(node)
            return []
        if node not in self._pending:
            return None
        self._pending.discard(node)
        if (self._strict or node in self._route.suspected) and node in self._hint_for.values():
            return []  # This owner was skipped or deferred earlier, and got its stand-in then.
        return self._stand_in_for(self._hint_for.get(node, node))

    def _stand_in_for(self, owner: bytes) -> list[OperationEffect]:
        """Send `owner`'s copy to a free stand-in. If there is none, add `owner` to `_uncovered`.

        This can happen until the put closes, at most `times.linger_s` after the answer.

        A stand-in is passed over if its storage for hints is known to be full. Once any stand-in
        has refused this put for that reason, all stand-ins are passed over. `_send_needed` still
        sends them the copies without which the put would not reach W.
        """
        node = None if self._full_stand_ins else self._stand_ins.next_for(owner, self._route.full)
        if node is None:
            self._uncovered += (owner,)
            return []
        self._hint_for[node] = owner
        return self._send(node)

    def _send_needed(self) -> list[OperationEffect]:
        """Send stand-ins the copies that are needed to reach W, even if their hints are full."""
        effects: list[OperationEffect] = []
        for owner in self._uncovered:
            covered = {self._hint_for.get(node, node) for node in self._acks | self._pending}
            if len(covered) >= self._w or owner in covered:
                continue
            # A stand-in that has refused a copy is asked again only on behalf of the same owner.
            # Otherwise its reply to the earlier request could be counted for the wrong owner.
            refused = (
                stand_in
                for stand_in in self._full_stand_ins
                if self._hint_for.get(stand_in) == owner
            )
            retried = next((stand_in for stand_in in refused if stand_in not in self._needed), None)
            if node := retried or self._stand_ins.next_for(owner):
                self._hint_for[node] = owner
                self._needed |= {node}
                effects += self._send(node)
        return effects

    def _reassign_stand_ins(self) -> list[OperationEffect]:
        """Ask idle stand-ins to store hints for the owners that still lack the put.

        A stand-in is idle once both it and the owner that it covered have acknowledged.
        """
        idle = sorted(
            node for node in self._acks - self._pending if self._hint_for.get(node) in self._acks
        )
        owners = [owner for owner in dict.fromkeys(self._uncovered) if owner not in self._acks]
        self._uncovered = tuple(owners[len(idle) :])
        effects: list[OperationEffect] = []
        for node, owner in zip(idle, owners, strict=False):
            self._acks.remove(node)
            self._hint_for[node] = owner
            effects += self._send(node)
        return effects

    def _send_to_skipped(self) -> list[OperationEffect]:
        skipped = self._skipped
        self._skipped = ()
        return [effect for owner in skipped for effect in self._send(owner)]

    # ---- step 3: count and answer

    def _check_quorum(self) -> list[OperationEffect]:
        """Send missing copies, answer the client if possible, and close once no reply is due."""
        if self._phase is not Phase.REPLICATING:
            return []
        effects = self._reassign_stand_ins() if self._uncovered else []
        if not self.answered:
            if self._uncovered and not self._strict:
                effects += self._send_needed()
            if self._skipped and not self._has_quorum(self._acks | self._pending):
                effects += self._send_to_skipped()
            effects += self._answer_if_decided()
        if self.answered and not self._pending and not self._minting.in_progress:
            self._phase = Phase.CLOSED
        return effects

    def _answer_if_decided(self) -> list[OperationEffect]:
        """Answer the client if there is a quorum, or if there can no longer be one."""
        received = self._count_copies(self._acks)
        if self._has_quorum(self._acks):
            # If the pending owners can still make a quorum of owners, wait for them. Otherwise a
            # stand-in that is merely quicker than an owner would make the result degraded.
            if not self._has_strict_quorum(self._acks) and self._has_strict_quorum(
                self._acks | self._pending
            ):
                return []
            return self._on_quorum(received)
        outstanding = self._pending | self._silent | self._deferred
        # Count an owner and its stand-in as two possible copies here, because the stand-in may yet
        # be reassigned to another owner.
        if outstanding and not self._strict:
            possible = len(outstanding | self._acks)
        else:
            possible = self._count_copies(outstanding | self._acks)
        assert received <= possible
        return self._end(Code.UNKNOWN, received) if possible < self._w else []

    def _has_quorum(self, nodes: set[bytes]) -> bool:
        return self._count_copies(nodes) >= self._w

    def _has_strict_quorum(self, nodes: set[bytes]) -> bool:
        """Return whether replies from `nodes` make a strict quorum."""
        return self._has_quorum(nodes.intersection(self._route.owners))

    def _count_copies(self, nodes: set[bytes]) -> int:
        """Return how many copies `nodes` contribute towards W."""
        if self._strict:
            return len(nodes.intersection(self._route.owners))
        # An owner and its stand-in count as one copy, because the stand-in deletes its own copy
        # after delivering it to the owner.
        return len({self._hint_for.get(node, node) for node in nodes})

    def _on_quorum(self, received: int) -> list[OperationEffect]:
        """Answer with success, now that the put has a quorum.

        If the minter has refused some keys and a second node is still being asked to mint, wait for
        that node instead. Only its reply can show that those keys were applied nowhere.
        """
        self._is_degraded |= not self._has_strict_quorum(self._acks)
        if self._minting.in_progress and not self._maybe_applied and self._results.has_open_refusal:
            return []
        return self._end(Code.OK, received)

    def _note_refusal(self, code: int, text: str) -> None:
        """Remember what to tell the client if the put fails."""
        if code in BUSY:
            # Overload takes precedence over other reasons, because a retry may soon succeed.
            self._reason = text if code == Code.OVERLOADED and text else OVERLOADED_TEXT
            self._failure_code = Code.OVERLOADED
        elif self._failure_code == Code.OVERLOADED:
            pass
        elif code == Code.READ_ONLY:
            self._reason = READ_ONLY_TEXT
            self._failure_code = Code.UNAVAILABLE
        elif code == Code.NO_MEMORY:
            self._reason = text or NO_MEMORY
            self._failure_code = Code.NO_MEMORY

    def _give_up(self, alive: int) -> list[OperationEffect]:
        """Fail because too few nodes can take the put. `alive` is the number that could."""
        if self._maybe_applied:
            return self._end(Code.UNKNOWN, 0, close=True)
        return self._end(self._failure_code, alive)

    def _end(self, code: Code, received: int, close: bool = False) -> list[OperationEffect]:
        """Answer the client with `code`, unless it has an answer. `received` counts the copies."""
        assert code not in NOT_APPLIED or not (self._acks or self._maybe_applied)
        assert code != Code.OK or received >= self._w or not self._results.live
        may_repeat = self._may_have_unseen_version
        if close or code in NOT_APPLIED:
            self._phase = Phase.CLOSED
        if self.answered:
            return []
        self.answered = True
        outcome = self._results.outcome(code, self._w, received, self._reason, may_repeat)
        return [Done(replace(outcome, degraded=True) if self._is_degraded else outcome)]

    def check_invariants(self) -> None:
        """Assert what must hold after every event. Only tests and the simulator call this."""
        owners, minting = set(self._route.owners), set(self._minting.in_progress)
        copies = self._acks | self._pending | self._deferred
        assert self._hint_for.keys().isdisjoint(owners), "no owner is a stand-in"
        assert owners.issuperset(self._hint_for.values()), "a stand-in stands in for an owner"
        assert copies <= owners | self._hint_for.keys(), "any other node gets a hint with its copy"
        assert self._needed <= self._hint_for.keys(), "only a stand-in is told that it is needed"
        assert self._strict or not self._skipped, "only a strict put keeps suspected owners"
        assert len(minting) == len(self._minting.in_progress), "a node has one mint at a time"
        if self._phase is Phase.MINTING:
            assert not (copies or self.minter or self.answered), "nothing precedes the version"
            assert minting or self._silent, "some node may still mint"
            assert minting.isdisjoint(self._silent), "a suspected node is not waited for"
        elif self._phase is Phase.CLOSED:
            assert self.answered, "a closed put has answered"
        else:
            assert self.minter in owners or not self._strict, "a strict put is minted at an owner"
            awaited = self._pending | self._silent | self._deferred | minting
            assert awaited, "an open put waits for some node"

    # ---- properties that the coordinator reads

    @property
    def closed(self) -> bool:
        return self._phase is Phase.CLOSED

    @property
    def maybe_applied(self) -> bool:
        """True if the put may have been applied although no node confirmed it."""
        return self._maybe_applied or bool(self._silent and self._phase is Phase.MINTING)

    @property
    def has_deferred(self) -> bool:
        """Whether the put is unanswered, and has copies for `retry_deferred` to send."""
        return bool(self._deferred or self._skipped) and not self.answered

    @property
    def partitions(self) -> Sequence[int]:
        return self._mint.partitions

    @property
    def holders(self) -> set[bytes] | None:
        """The nodes that are known to have stored the put, or None if no version was created."""
        return self._acks if self.minter and self._results.live else None

    def mints_at(self, node: bytes) -> bool:
        return self._phase is Phase.MINTING and node in self._minting.in_progress

    def may_drop(self, node: bytes) -> bool:
        """Return whether `node` should drop the mint if it is late, as another owner can mint."""
        return self._minting.may_drop(node)

    def may_drop_if_overdue(self, node: bytes) -> bool:
        """Return whether `node` should drop the mint if it is overdue, as another node can mint."""
        return self._minting.may_drop_if_overdue(node)
