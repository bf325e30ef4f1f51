"""Deliberate bugs, each of which disables one safety rule of the exact-key state machines.

Each bug is a function that takes pytest's monkeypatch. test_safety_rules.py and test_world.py show
what goes wrong with it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from dynamo_ray.core.exact import acceptor, acceptor_recovery, content, owner, proposer
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.acceptor_recovery import VoteRecovery
from dynamo_ray.core.exact.ballots import NO_BALLOT
from dynamo_ray.core.exact.content import NO_ID
from dynamo_ray.core.exact.metadata import PartitionMeta, Watermark
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.proposer import PaxosPhase, Proposer
from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.core.exact.removal import Garbage, Remover
from dynamo_ray.core.messages.effects import Reply
from tests.support.assertions import disable_core_assertions

BREAKS: dict[str, Callable[[Any], None]] = {}


def breaks(rule: str) -> Callable[[Callable[[Any], None]], Callable[[Any], None]]:
    """Return a decorator that registers a function in BREAKS as the way to disable `rule`."""

    def enter(how: Callable[[Any], None]) -> Callable[[Any], None]:
        def apply(patch: Any) -> None:
            disable_core_assertions(patch)
            how(patch)

        BREAKS[rule] = apply
        return how

    return enter


def around(patch: Any, where: Any, name: str, how: Callable[..., Any]) -> None:
    """Replace `where.name` with `how`, which gets the original function as its first argument."""
    before = getattr(where, name)
    patch.setattr(where, name, lambda *args, **more: how(before, *args, **more))


@breaks("an acceptor accepts nothing below what it promised")
def _(patch: Any) -> None:
    def vote(before: Any, self: Any, place: Any, meta: Any, asked: Any, *rest: Any) -> Any:
        if asked[1] is not None:
            around_register = self.register(*place)
            self.register = lambda *_: around_register._replace(promised=NO_BALLOT)
        try:
            return before(self, place, meta, asked, *rest)
        finally:
            self.__dict__.pop("register", None)

    around(patch, Acceptor, "_vote", vote)


@breaks("no ballot is promised twice")
def _(patch: Any) -> None:
    def vote(before: Any, self: Any, place: Any, meta: Any, asked: Any, *rest: Any) -> Any:
        register = self.register(*place)
        if asked[1] is None and asked[0] == register.promised:
            self.register = lambda *_: register._replace(promised=NO_BALLOT)
        try:
            return before(self, place, meta, asked, *rest)
        finally:
            self.__dict__.pop("register", None)

    around(patch, Acceptor, "_vote", vote)


@breaks("an answer waits for the fsync of all that it shows")
def _(patch: Any) -> None:
    patch.setattr(Registers, "reply", lambda self, to, message, shown: [Reply(to, message)])


@breaks("an acceptor that may have lost votes recovers them first")
def _(patch: Any) -> None:
    def begin(before: Any, self: Any, placement: Any, unsure: Any = (), is_new: Any = False) -> Any:
        return before(self, placement, (), is_new)

    around(patch, ExactOwner, "begin", begin)


@breaks("a recovering acceptor copies N - Q + 1 owners before it votes")
def _(patch: Any) -> None:
    patch.setattr(VoteRecovery, "needed", 1)


@breaks("owners that lack votes themselves prove nothing")
def _(patch: Any) -> None:
    def on_recover_registers(before: Any, self: Any, to: Any, message: Any) -> Any:
        with patch.context() as within:
            within.setattr(Acceptor, "votes_for", lambda self, partition: True)
            return before(self, to, message)

    around(patch, VoteRecovery, "on_recover_registers", on_recover_registers)


@breaks("a recovering acceptor takes a new id")
def _(patch: Any) -> None:
    patch.setattr(
        acceptor_recovery, "with_new_acceptor_id", lambda acceptor_ids, copy, id_: acceptor_ids
    )


@breaks("no two recovering acceptors take the same id")
def _(patch: Any) -> None:
    around(
        patch,
        acceptor_recovery,
        "with_new_acceptor_id",
        lambda before, *given: before(*given[:2], bytes(8)),
    )


@breaks("votes count only under the same acceptor ids")
def _(patch: Any) -> None:
    def on_vote(before: Any, self: Any, to: Any, message: Any, now_ms: int) -> Any:
        acceptor_ids = [self.meta(partition).acceptor_ids for partition in message.partitions]
        return before(self, to, replace(message, acceptor_ids=acceptor_ids), now_ms)

    around(patch, Acceptor, "on_vote", on_vote)
    patch.setattr(acceptor, "has_acceptor_ids", lambda ballot, acceptor_ids: True)


@breaks("an owner fsyncs a new acceptor id before it sends registers")
def _(patch: Any) -> None:
    patch.setattr(Registers, "reply_after_all", lambda self, to, message: [Reply(to, message)])


@breaks("acceptor ids are transferred with the slot")
def _(patch: Any) -> None:
    def on_transfer_registers(before: Any, *given: Any) -> Any:
        with patch.context() as within:
            within.setattr(PartitionMeta, "with_acceptor_ids", lambda self, acceptor_ids: self)
            return before(*given)

    around(patch, owner, "on_transfer_registers", on_transfer_registers)


@breaks("a source stops voting before it sends the last registers")
def _(patch: Any) -> None:
    def votes_for(before: Any, self: Any, partition: int) -> bool:
        closed, self.closed = self.closed, frozenset()
        try:
            return bool(before(self, partition))
        finally:
            self.closed = closed

    around(patch, Acceptor, "votes_for", votes_for)


@breaks("a target drops its old registers of the partition")
def _(patch: Any) -> None:
    def on_transfer_registers(before: Any, votes: Any, to: Any, page: Any, *rest: Any) -> Any:
        return before(votes, to, replace(page, first=False), *rest)

    around(patch, owner, "on_transfer_registers", on_transfer_registers)


@breaks("a register that changes after it was sent is sent again")
def _(patch: Any) -> None:
    patch.setattr(Registers, "watch", lambda self, partition: dict.fromkeys(self.maps[partition]))


@breaks("an answer shows only what a majority accepted under one ballot")
def _(patch: Any) -> None:
    def on_quorum(before: Any, self: Any, current: Any, out: Any) -> None:
        if current.step is not PaxosPhase.ACCEPTING:
            latest = max(current.votes.values(), key=lambda vote: vote.accepted)
            current.votes = dict.fromkeys(current.votes, latest)
        before(self, current, out)

    around(patch, Proposer, "_on_quorum", on_quorum)


@breaks("a key stores the ids of its recent writes")
def _(patch: Any) -> None:
    patch.setattr(content, "_with_result", lambda changed, id_, answer: changed)


@breaks("an id that may have been forgotten is not done again")
def _(patch: Any) -> None:
    around(patch, proposer, "pruned", lambda tidy, *given: tidy(*given)._replace(forgotten=NO_ID))


@breaks("an operation that its client has finished is not applied again")
def _(patch: Any) -> None:
    patch.setattr(content, "_settled_ms", lambda done, id_: 0)


@breaks("a refusal is remembered if others may have the operation")
def _(patch: Any) -> None:
    def apply(before: Any, held: Any, operation: Any) -> Any:
        return before(held, operation._replace(again=False))

    around(patch, proposer, "apply", apply)


@breaks("a tombstone goes when all owners have it")
def _(patch: Any) -> None:
    patch.setattr(Garbage, "owners_needed", lambda self, copies: copies // 2 + 1)
    patch.setattr(Remover, "_owners_to_forget", 2)


@breaks("the GC watermark keeps the promise of a removed key")
def _(patch: Any) -> None:
    patch.setattr(
        acceptor, "Watermark", lambda promised, id_, version: Watermark(NO_BALLOT, id_, version)
    )


@breaks("the GC watermark keeps the operation ids of a removed key")
def _(patch: Any) -> None:
    patch.setattr(
        acceptor, "Watermark", lambda promised, id_, version: Watermark(promised, NO_ID, version)
    )


@breaks("the GC watermark keeps the version of a removed key")
def _(patch: Any) -> None:
    patch.setattr(acceptor, "Watermark", lambda promised, id_, version: Watermark(promised, id_, 0))


@breaks("a slot that was given has no votes here any more")
def _(patch: Any) -> None:
    patch.setattr(PartitionMeta, "given", lambda self, me, slots: self)


@breaks("a source that lacks votes transfers no right to vote")
def _(patch: Any) -> None:
    def on_transfer_registers(before: Any, *given: Any) -> Any:
        with patch.context() as within:
            within.setattr(PartitionMeta, "holds", lambda self, *slot: True)
            return before(*given)

    around(patch, owner, "on_transfer_registers", on_transfer_registers)


@breaks("a lifetime is known by the operation that began it")
def _(patch: Any) -> None:
    around(patch, acceptor, "lifetime_of", lambda before, held: (before(held)[0], NO_ID))


@breaks("a second recovery takes another acceptor id")
def _(patch: Any) -> None:
    class Sticky(dict[Any, Any]):
        def pop(self, key: Any, default: Any = None) -> Any:
            return self.get(key, default)

    def begin(before: Any, self: Any, *given: Any) -> None:
        before(self, *given)
        self._begun = Sticky()

    around(patch, VoteRecovery, "__init__", begin)
