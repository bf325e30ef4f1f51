"""The state machine of a put: one owner mints (assigns) the version, and the others get copies.

A node counts towards W once it has stored the version, at the cluster's durability level. If an
owner is down or overloaded, a stand-in gets its copy, with a hint (Dynamo §4.5, §4.6). A *strict*
put uses stand-ins too, but counts only owners. Any other put counts them once it can expect no W
owners, and is then *degraded*. If too few nodes are healthy at the start, the put fails and nothing
is sent.

**A healthy put does not run this file** if the C extension is loaded: native/coordinator/replies.c
counts its quorum. When a node is late, refuses or becomes suspected, `take_over` in
base_coordinator.py replays the put here. tests/native/test_coordinator_fast_path.py keeps C and
Python equal. An answered put goes on in a batch (late_copies.py). Some puts begin here, such as
those that are retried, traced or queued.

**An owner that hangs** is first *late*, after 10 ms or more (hedging.py), and then *suspected*,
by default after 0.6 to 2.4 s (core/membership/detector.py), so perhaps only after the deadline.
coordinator.py passes in these events and all others.

                it was asked to mint                 it was sent a copy
    late        A *hedge*: the next healthy owner    Nothing happens: the other copies
                is asked too; never a stand-in.      may make W without it.
    suspected   The next node of `minters` in        A stand-in gets the copy, even if the
                routing.py is asked: possibly a      client has its answer. A strict put that
                stand-in, unless the put is strict.  needs the owner for W waits for it.
    it wakes    It usually drops the mint, as too    Its reply counts, but together with its
                late. If it does mint, the first     stand-in only as one copy.
                reply makes the minter. Reports and
                repairs spread the second version.
    deadline    With no version: "unknown".          With fewer than W copies: "unknown".

- Hedges have a budget. A batch of over 64 keys, or of many siblings, gets none. A put without a
  context is hedged only once the first owner would drop it. After its window, it *lapses* instead
  of asking any node, and the client sends it again (open_mints.py).
- An owner that answers pings but no writes becomes *overdue*, after 0.3 s or more. An unanswered
  put of any size then treats it as suspected.
- Once another node has minted, the hung owner is due a copy like any other. If it has become
  suspected, `on_unsent` gives that copy to a free stand-in. If none is free, or the put is strict,
  the owner's copy is retried until the put is answered.
- If one node refuses a key, the other may still mint it. So the answer waits for the other's reply.
  The key is "unknown" if that node becomes suspected first.
- A copy gets a stand-in only if one is free, at most `times.linger_s` after the answer. Stand-ins
  whose hints are full, and all after one has said so, get only the copies that W needs.
- Clients show the two versions of one put as one value (core/versions/duplicate_puts.py).
- If a change of owners leaves too few copies, a new put may retry it (`Operation.may_restart`).
- After the put has closed, hints and anti-entropy bring the owner up to date.

A put without a context must replace older values that its minter lacks, the *survivors*. So the
other owners *report* their states, and the put waits for W nodes that cannot have lost writes, or
for all owners. With W copies but neither of these, a strict put is "unknown", and any other
succeeds (rule `overwrites`).

If an unsuccessful put may have been applied, it is reported as "unknown". See the rule
known-outcomes in docs/internals/invariants.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from enum import Enum
from itertools import islice
from math import inf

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
    LAPSED,
    Code,
    Merge,
    Merged,
    Mint,
    Minted,
    is_too_new,
    without_newest_option,
)
from dynamo_ray.core.messages.sizes import adds_many_siblings
from dynamo_ray.core.messages.unions import DataRequest
from dynamo_ray.core.versions.taking_effect import report_quorum

NO_MEMORY = "the nodes' memory is full"
TOO_FEW_REPORTS = (
    "the write was applied, but an older value may remain, because one owner is still recovering"
    " its data and another did not answer"
)
MERGED = Merged()
# Outcomes for which no node has applied the put.
NOT_APPLIED = frozenset({Code.UNAVAILABLE, Code.NO_MEMORY, Code.OVERLOADED, Code.EXPIRED})


class Phase(Enum):
    MINTING = 1
    REPLICATING = 2
    CLOSED = 3


class Put:
    """The state machine for a batch of puts whose keys have the same preference list.

        MINTING ──first Minted──► REPLICATING ──answered, no reply awaited──► CLOSED
           └──────no node can mint, all keys are refused, or the deadline───────┘

    The client is `answered` exactly once: at W copies, when W is out of reach, or at the deadline.
    Replication goes on after that, for up to `times.linger_s`. A CLOSED put ignores replies.

    While MINTING, `_minting` has the nodes that are being asked (minting.py), `_silent` has those
    that became suspected meanwhile, and `_acks` is empty. While REPLICATING, the minter begins in
    `_acks`, and each node that is sent a copy moves like this:

        _pending ─┬─ Merged ─────► _acks
                  ├─ suspected* ─► _silent ── Merged ──► _acks
                  ├─ busy* ──────► _deferred, if no stand-in counts ── a tick ──► _pending
                  └─ failed* ────► forgotten

        * A stand-in enters `_pending` and `_hint_for`. If none is free, the owner is `_uncovered`.

    An owner that was suspected from the start is sent nothing, and gets a stand-in at once. A
    strict put keeps it in `_skipped`, and tries it if the others are too few, or a tick passes.
    A node can be in both `_acks` and `_pending`, while it is sent a second state.

    `slow` owners are asked to mint after the other healthy ones. `maybe_applied` means that an
    earlier attempt may already have applied the puts. `has_second_put` is False for a client
    before release 0.8, which leaves survivors alone.
    """

    # Class-level defaults save time, because most puts change few of them.
    _phase = Phase.MINTING
    answered = False
    _reason = ""  # the text of a failure
    _failure_code = Code.UNAVAILABLE  # the outcome if no node has applied the put
    _refusal: tuple[bytes, Minted] | None = None  # of all keys, by a node; no further one is asked
    _has_lapsed = False  # its window is over, so no further node is asked to mint
    _uncovered: tuple[bytes, ...] = ()  # owners for which no stand-in was free
    _full: tuple[bytes, ...] = ()  # stand-ins that have refused a copy as beyond W
    _needed: frozenset[bytes] = frozenset()  # stand-ins that are told that W needs their copy
    _skipped: tuple[bytes, ...] = ()  # suspected owners, which a strict put may still need
    _stores_reports = False  # only acknowledgements of the state with the reports count
    _is_degraded = False  # its quorum would not do for a strict put
    _doubted: frozenset[bytes] = frozenset()  # owners that said that they may have lost writes
    _new_owners: frozenset[bytes] = frozenset()  # owners that copied the keys after the put began

    def __init__(
        self,
        mint: Mint,
        route: Route,
        w: int,
        strict: bool = False,
        slow: frozenset[bytes] = frozenset(),
        maybe_applied: bool = False,
        has_second_put: bool = True,
    ) -> None:
        self._has_second_put = has_second_put
        self._maybe_applied = maybe_applied
        self._mint = mint
        self._route = route  # with the nodes that were suspected at the start
        self._w = w
        self._strict = strict
        self._minting = MintAttempts(route, strict, slow)
        self._stand_ins = StandIns(route)
        self._hint_for: dict[bytes, bytes] = {}  # each stand-in's owner
        self._pending: set[bytes] = set()  # nodes to which a copy is on its way
        self._silent: set[bytes] = set()  # suspected nodes, whose replies would still count
        self._deferred: set[bytes] = set()  # nodes that could not accept a copy yet
        self._retry_ticks = 0
        self._acks: set[bytes] = set()  # nodes that have stored the put
        self._removed: frozenset[bytes] = frozenset()  # owners that have left the cluster
        self._results = MintedKeys(mint)
        self.minter = b""  # the first node that replied to the mint

    # ---- events of a healthy put

    def start(self) -> list[OperationEffect]:
        assert self._phase is Phase.MINTING and self._w > 0
        alive = self._reachable()
        return self._give_up(alive) if alive < self._w else self._mint_at_next()

    def on_minted(self, node: bytes, minted: Minted, age_ms: float = inf) -> list[OperationEffect]:
        """Replicate the version that `node` has made. The put's first attempt was `age_ms` ago."""
        self._minting.on_end(node)
        if 0 < minted.copied_ms <= age_ms:
            self._new_owners |= {node}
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

    def on_merged(
        self,
        node: bytes,
        merged: Merged = MERGED,
        request: DataRequest | None = None,
        age_ms: float = inf,
    ) -> list[OperationEffect]:
        """Count the copy that `node` has stored."""
        self._silent.discard(node)
        if 0 < merged.copied_ms <= age_ms:
            self._new_owners |= {node}
        if merged.now_ms:
            self._results.on_time(merged.now_ms)
        if self._stores_reports and isinstance(request, Merge) and request.overwrites:
            # This acknowledges the first state, but `_on_quorum` has sent a second.
            has_second = node in self._pending or node in self._acks or self.closed
            return [] if has_second else self._send(node)
        self._pending.discard(node)
        if merged.doubted:
            self._doubted |= {node}
        if merged.reports:
            self._results.on_reports(merged.reports)
        if self._phase is Phase.REPLICATING:
            self._acks.add(node)
        return self._check_quorum()

    # ---- events of slow, failed and changed nodes

    def on_late(self, node: bytes) -> list[OperationEffect]:
        """Hedge a late mint: ask the next healthy owner too, if all that were asked are late."""
        if self._phase is not Phase.MINTING or adds_many_siblings(self._mint):
            return []
        return self._mint_at_next() if self._minting.on_late(node) else []

    def on_suspected(self, node: bytes) -> list[OperationEffect]:
        """Send the put to another node in place of `node`, which is now suspected to be down.

        If `node` replies after all, its reply still counts.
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
        """Turn to another node, because the call to `node` has ended without success."""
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
        """Handle a request that `node` has not applied: repeat it, or turn to another node."""
        if isinstance(request, Mint | Merge) and is_too_new(code, request):
            is_awaited = self.mints_at(node) if isinstance(request, Mint) else node in self._pending
            if is_awaited:  # the node runs an earlier release
                return [Send(node, without_newest_option(request))]
        if isinstance(request, Mint) and code == Code.EXPIRED and self.mints_at(node):
            if self._minting.on_dropped(node) and self._refusal is None:
                return [Send(node, request)]
        self._note_refusal(code, text)
        if code == Code.HINTS_FULL and isinstance(request, Merge):
            self._full += (node,)
        if code in BUSY and self._phase is Phase.REPLICATING and not isinstance(request, Mint):
            return self.on_deferred(node)
        return self.on_failure(node, False, request)

    def on_unsent(self, send: Send[DataRequest]) -> list[OperationEffect]:
        """Handle a request that was not sent, as its node has become suspected since the start."""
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
        """Resend the put to nodes that were busy, and to owners that were skipped as suspected."""
        if self._retry_ticks:  # the other owners have had a whole tick
            self._deferred.update(self._skipped)
            self._skipped = ()
        self._retry_ticks += 1
        if self._retry_ticks.bit_count() != 1:  # back off: resend at ticks 1, 2, 4, 8, …
            return []
        later = sorted(self._deferred)
        self._deferred = set()
        return [effect for node in later for effect in self._send(node)]

    def on_split(self, node: bytes) -> bool:
        """Handle `node`'s reply that the batch's keys no longer have the same preference list.

        Returns whether the batch may be split and resent now. It may not while a hedged attempt is
        pending at another node, because applying the puts twice would create siblings.
        """
        self._minting.requeue(node)
        return not self._minting.in_progress

    def on_removed(self, nodes: frozenset[bytes]) -> list[OperationEffect]:
        """Discard acks from owners that left the cluster, and send the put to the new owners."""
        # A new owner may have copied the partition before the other owners had this put.
        gone = nodes.intersection(self._route.owners)
        held = sorted(self._acks & gone) if self._phase is Phase.REPLICATING else []
        self._removed |= gone
        self._acks -= gone
        return [effect for node in held for effect in self._send(node)]

    def on_expired(self, node: bytes, request: DataRequest) -> list[OperationEffect]:
        """Answer, because `node` has refused a request for which the client's deadline is over."""
        if isinstance(request, Mint) and self._phase is Phase.MINTING:
            self._minting.on_end(node)
            self._silent.discard(node)
            if not self._may_have_unseen_version:
                return self._mint_at_next() if self._refusal else self._end(Code.EXPIRED, 0)
        return self.on_deadline()

    def on_lapsed(self, node: bytes) -> list[OperationEffect]:
        """Handle a mint that `node` has refused or was not sent, because its window is over."""
        self._has_lapsed = True
        return self._not_minted(node, False)

    def on_deadline(self) -> list[OperationEffect]:
        """Answer at the client's deadline, or close when the time for late copies is over."""
        if self.answered:
            self._phase = Phase.CLOSED
            return []
        self._maybe_applied = self._may_have_unseen_version
        if self._is_enough(self._acks):  # it waited only for an owner, or a second node's refusal
            return self._on_quorum(self._counted(self._acks))
        if self._counted(self._acks) >= self._w:  # it waited only because an owner doubts its data
            return self._end_without_reports()
        return self._end(Code.UNKNOWN, self._counted(self._acks), self._phase is Phase.MINTING)

    # ---- step 1: mint

    def _reachable(self) -> int:
        """Count the healthy owners. For a sloppy quorum, top up to W with healthy stand-ins."""
        owners = len(self._route.healthy_owners)
        if self._strict or owners >= self._w:
            return owners
        return owners + len(list(islice(self._route.healthy_candidates, self._w - owners)))

    def _mint_at_next(self) -> list[OperationEffect]:
        """Ask the next node to mint. If none is left, wait for open calls, or else give up."""
        assert self._phase is Phase.MINTING
        if self._refusal is not None:
            return [] if self._minting.in_progress else self._first_minted(*self._refusal)
        if self._has_lapsed:
            self._reason, self._maybe_applied = LAPSED, self._may_have_unseen_version
            return self._end(Code.UNKNOWN if self._maybe_applied else Code.EXPIRED, 0, close=True)
        is_again = self._mint.again or self._may_have_unseen_version
        minter = self._minting.next()
        if minter is None:
            return [] if self._minting.in_progress or self._silent else self._give_up(0)
        message = self._as_resend() if is_again else self._mint
        if minter not in self._route.owners:
            assert not self._strict, "a strict put is minted at an owner"
            owner = self._owner_without_copy()
            self._stand_ins.use(minter)
            self._hint_for[minter] = owner
            message = replace(message, hint_for=owner)
        return [Send(minter, message)]

    def _as_resend(self) -> Mint:
        mint = self._mint
        may_spare = self._has_second_put and mint.overwrites and None in mint.contexts
        return replace(mint, again=True, may_spare=may_spare)

    @property
    def _may_have_unseen_version(self) -> bool:
        """Whether a node that has not replied may have minted the put, or may yet do so."""
        return self.maybe_applied or self._minting.in_progress != ()

    def _owner_without_copy(self) -> bytes:
        taken = set(self._hint_for.values())
        owners = self._route.owners
        return next((owner for owner in owners if owner not in taken), owners[0])

    def _not_minted(self, node: bytes, maybe_applied: bool) -> list[OperationEffect]:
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
        if minted.doubted:
            self._doubted = frozenset({node})
        # A mark in the key's clock says that this put may have a second version.
        lacks_marks = self._results.on_minted(minted, self._may_have_unseen_version)
        if not self._results.live:
            return self._end(Code.OK, 0, close=True)
        # A minter that has spared versions counts only once it has reported them.
        if node in self._removed or self._results.has_spared:
            return self._send(node) + self._replicate(node)
        self._acks.add(node)
        own = self._send(node) if lacks_marks else []
        return own + self._replicate(node) + self._check_quorum()

    # ---- step 2: replicate

    def _replicate(self, minter: bytes) -> list[OperationEffect]:
        effects: list[OperationEffect] = []
        stood_in = self._hint_for.get(minter)
        for owner in self._route.owners:
            if owner in (minter, stood_in):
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
        if node in self._silent:  # a stand-in was already tried when it was suspected
            self._silent.discard(node)
            return []
        if node not in self._pending:
            return None
        self._pending.discard(node)
        if (self._strict or node in self._route.suspected) and node in self._hint_for.values():
            return []  # a skipped or deferred owner, which already has a stand-in
        return self._stand_in_for(self._hint_for.get(node, node))

    def _stand_in_for(self, owner: bytes) -> list[OperationEffect]:
        node = None if self._full else self._stand_ins.next_for(owner, self._route.full)
        if node is None:
            self._uncovered += (owner,)
            return []
        self._hint_for[node] = owner
        return self._send(node)

    def _send_needed(self) -> list[OperationEffect]:
        """Give the copies that are missing from W to stand-ins, even if their hints are full."""
        effects: list[OperationEffect] = []
        for owner in self._uncovered:
            covered = {self._hint_for.get(node, node) for node in self._acks | self._pending}
            if len(covered) >= self._w or owner in covered:
                continue
            # A stand-in keeps its owner, or a reply to an earlier request could count for another.
            asked = (one for one in self._full if self._hint_for.get(one) == owner)
            again = next((one for one in asked if one not in self._needed), None)
            if node := again or self._stand_ins.next_for(owner):
                self._hint_for[node] = owner
                self._needed |= {node}
                effects += self._send(node)
        return effects

    def _reassign_stand_ins(self) -> list[OperationEffect]:
        """Ask idle stand-ins to store hints for the owners that still lack the put.

        A stand-in is idle once both it and the owner that it covered have acknowledged.
        """
        if self._stores_reports:  # a reply to the earlier request could pass for the new one
            return []
        idle = sorted(n for n in self._acks - self._pending if self._hint_for.get(n) in self._acks)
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
        """Act on a change of the copies: send missing ones, answer, and close, as each is due."""
        if self._phase is not Phase.REPLICATING:
            return []
        effects = self._reassign_stand_ins() if self._uncovered else []
        if not self.answered:
            if self._uncovered and not self._strict:
                effects += self._send_needed()
            if self._skipped and not self._is_enough(self._acks | self._pending):
                effects += self._send_to_skipped()
            effects += self._answer_if_decided()
        if self.answered and not self._pending and not self._minting.in_progress:
            self._phase = Phase.CLOSED
        return effects

    def _answer_if_decided(self) -> list[OperationEffect]:
        """Answer the client if there is a quorum, or if there can no longer be one."""
        received = self._counted(self._acks)
        if self._is_enough(self._acks):
            # A stand-in that is merely quicker than an owner must not make the put degraded.
            if not self._has_owners(self._acks) and self._has_owners(self._acks | self._pending):
                return []
            if self._awaits_more_reports():
                return []
            return self._on_quorum(received)
        outstanding = self._pending | self._silent | self._deferred
        if received >= self._w:  # only an owner's doubt prevents the quorum
            awaited = outstanding if self._strict else self._pending
            return [] if awaited else self._end_without_reports()
        if outstanding and not self._strict:  # a stand-in may yet be reassigned
            possible = len(outstanding | self._acks)
        else:
            possible = self._counted(outstanding | self._acks)
        assert received <= possible
        return self._end(Code.UNKNOWN, received) if possible < self._w else []

    def _is_enough(self, nodes: set[bytes]) -> bool:
        """Return whether replies from `nodes` make a quorum."""
        if self._counted(nodes) < self._w:
            return False
        if not self._doubted or not self._results.awaits_reports:
            return True
        return (
            nodes.issuperset(self._route.owners) or self._counted(nodes - self._doubted) >= self._w
        )

    def _has_report_quorum(self, nodes: set[bytes]) -> bool:
        """Return whether one of `nodes` would know if a read without a marker has seen the put."""
        # The owner that knew the put may be the one whose place a new owner has taken.
        owners, unaware = self._route.owners, self._doubted | self._new_owners
        return len(nodes.intersection(owners) - unaware) >= report_quorum(len(owners))

    def _awaits_more_reports(self) -> bool:
        """Return whether a resent put needs a pending node's report to know what it may replace."""
        if (
            self._results.has_spared
            and self._results.awaits_reports
            and self.minter in self._pending
        ):
            return True
        has_quorum = self._has_report_quorum
        can_improve = not has_quorum(self._acks) and has_quorum(self._acks | self._pending)
        return can_improve and self._results.needs_report_quorum

    def _find_survivors(self) -> bool:
        return self._results.find_survivors(self._has_report_quorum(self._acks))

    def _has_owners(self, nodes: set[bytes]) -> bool:
        """Return whether replies from `nodes` make a strict quorum."""
        return self._is_enough(nodes.intersection(self._route.owners))

    def _counted(self, nodes: set[bytes]) -> int:
        """Return how many copies `nodes` contribute towards W."""
        if self._strict:
            return len(nodes.intersection(self._route.owners))
        # An owner and its stand-in count as one copy, because the stand-in deletes its own copy
        # after delivering it to the owner.
        return len({self._hint_for.get(node, node) for node in nodes})

    def _on_quorum(self, received: int) -> list[OperationEffect]:
        """Answer with success, unless the quorum must first store what its nodes have reported.

        A *report* is a node's state of a key that is put without a context (minted_keys.py).
        """
        self._is_degraded |= not self._has_owners(self._acks)
        if not self._results.awaits_reports or not self._find_survivors():
            return self._succeed(received)
        self._stores_reports = True
        nodes = sorted(self._acks | self._pending)
        self._acks = set()
        return [effect for node in nodes for effect in self._send(node)]

    def _end_without_reports(self) -> list[OperationEffect]:
        """Answer a put that has W copies, but too few at owners that have all earlier writes."""
        if self._strict:
            self._reason = TOO_FEW_REPORTS
            return self._end(Code.UNKNOWN, self._counted(self._acks - self._doubted))
        self._is_degraded = True
        self._find_survivors()
        return self._succeed(self._counted(self._acks))

    def _succeed(self, received: int) -> list[OperationEffect]:
        """Answer with success, unless an open mint can still show that refused keys are final."""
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
        if self._maybe_applied:
            return self._end(Code.UNKNOWN, 0, close=True)
        return self._end(self._failure_code, alive)

    def _end(self, code: Code, received: int, close: bool = False) -> list[OperationEffect]:
        assert code not in NOT_APPLIED or not (self._acks or self._maybe_applied)
        assert code != Code.OK or received >= self._w or not self._results.live
        may_repeat = self._may_have_unseen_version
        if close or code in NOT_APPLIED:
            self._phase = Phase.CLOSED
        if self.answered:
            return []
        self.answered = True
        outcome = self._results.outcome(
            code, self._w, received, self._reason, may_repeat, self._strict
        )
        return [Done(replace(outcome, degraded=True) if self._is_degraded else outcome)]

    def check_invariants(self) -> None:
        """Assert what holds after every event. Only tests and the simulator pay for this."""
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

    # ---- what the coordinator asks

    @property
    def closed(self) -> bool:
        return self._phase is Phase.CLOSED

    @property
    def maybe_applied(self) -> bool:
        """True if the put may have been applied although no node confirmed it."""
        return self._maybe_applied or bool(self._silent and self._phase is Phase.MINTING)

    @property
    def has_deferred(self) -> bool:
        return bool(self._deferred or self._skipped) and not self.answered

    @property
    def partitions(self) -> Sequence[int]:
        return self._mint.partitions

    @property
    def holders(self) -> set[bytes] | None:
        """The nodes that are known to have stored the put, or None if no version was created."""
        if not self.minter or not self._results.live:
            return None
        if self._stores_reports:  # an acknowledgement may be of the first state only
            return self._acks.difference(self._pending, self._uncovered, self._hint_for.values())
        return self._acks

    def mints_at(self, node: bytes) -> bool:
        return self._phase is Phase.MINTING and node in self._minting.in_progress

    def may_drop(self, node: bytes) -> bool:
        """Return whether `node` should drop the mint if it cannot begin it before it is late."""
        return self._minting.may_drop(node)

    def may_drop_if_overdue(self, node: bytes) -> bool:
        return self._minting.may_drop_if_overdue(node)
