"""Deliberate bugs, each of which disables one safety rule of the exact-key state machines.

Each bug is a function that takes pytest's monkeypatch. test_safety_rules.py, test_bulk_rules.py and
test_every_order.py show what goes wrong with it. No bug affects the C code.
"""

import inspect
import textwrap
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from types import CodeType
from typing import Any

from dynamo_ray.core.exact import (
    acceptor,
    acceptor_recovery,
    bulk,
    bulk_rules,
    content,
    owner,
    proposer,
)
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.acceptor_recovery import VoteRecovery
from dynamo_ray.core.exact.ballots import NO_BALLOT, acceptor_id_of
from dynamo_ray.core.exact.bulk import BulkProposer
from dynamo_ray.core.exact.bulk_rules import BulkRules
from dynamo_ray.core.exact.content import NO_ID
from dynamo_ray.core.exact.metadata import PartitionMeta, Watermark
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.proposer import PaxosPhase, Proposer
from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.core.exact.removal import Garbage, Remover
from dynamo_ray.core.messages.effects import Reply
from tests.support.assertions import disable_core_assertions

BREAKS: dict[str, Callable[[Any], None]] = {}
BULK_BREAKS: dict[str, Callable[[Any], None]] = {}
"""The bugs that affect only bulk rounds."""


def breaks(rule: str, *bulk_twins: str) -> Callable[[Callable[[Any], None]], Callable[[Any], None]]:
    """Return a decorator that registers a function in BREAKS as the way to disable `rule`.

    `bulk_twins` are the same rules for bulk rounds, in BULK_BREAKS. They are disabled too.
    """

    def enter(how: Callable[[Any], None]) -> Callable[[Any], None]:
        def apply(patch: Any) -> None:
            disable_core_assertions(patch)
            for twin in bulk_twins:
                BULK_BREAKS[twin](patch)
            how(patch)

        BREAKS[rule] = apply
        return how

    return enter


def around(patch: Any, where: Any, name: str, how: Callable[..., Any]) -> None:
    """Replace `where.name` with `how`, which gets the original function as its first argument."""
    before = getattr(where, name)
    patch.setattr(where, name, lambda *args, **more: how(before, *args, **more))


@breaks(
    "an acceptor accepts nothing below what it promised", "no ballot below a promise is accepted"
)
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


@breaks("no ballot is promised twice", "a conditional ballot is promised only once")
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


@breaks("an answer waits for the fsync of all that it shows", "the reply waits for the fsync")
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
    patch.setattr(acceptor_recovery, "with_new_acceptor_id", lambda acceptor_ids, *_: acceptor_ids)


@breaks("no two recovering acceptors take the same id")
def _(patch: Any) -> None:
    around(
        patch,
        acceptor_recovery,
        "with_new_acceptor_id",
        lambda before, *given: before(*given[:2], bytes(8)),
    )


@breaks("votes count only under the same acceptor ids", "an owner with other acceptor ids refuses")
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
    for module in (proposer, bulk_rules):
        around(patch, module, "pruned", lambda tidy, *given: tidy(*given)._replace(forgotten=NO_ID))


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
        *_, slot, _, copies = given
        current_id = property(lambda self: acceptor_id_of(self.acceptor_ids, slot % copies))
        with patch.context() as within:
            within.setattr(PartitionMeta, "holds", lambda self, *slot: True)
            within.setattr(PartitionMeta, "voter", current_id)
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


@breaks("a write that was proposed is refused only under a higher accepted ballot")
def _(patch: Any) -> None:
    patch.setattr(proposer.PaxosRound, "refuses_proposed_write", False)


def rewrite(function: Any, old: str, new: str, patch: Any) -> None:
    """Replace the text `old` in a function's source with `new`."""
    disable_core_assertions(patch)
    source = textwrap.dedent(inspect.getsource(function))
    assert old in source, f"{function.__qualname__} no longer contains {old!r}"
    # The class provides the cell that `super()` needs.
    source = "class Mutant:\n" + textwrap.indent(source.replace(old, new), "    ")
    code = compile(source, "<mutant>", "exec", optimize=1)
    for name in ("Mutant", function.__name__):
        code = {one.co_name: one for one in code.co_consts if isinstance(one, CodeType)}[name]
    patch.setattr(function, "__code__", code)


def bulk_break(rule: str, function: Any, old: str, new: str) -> None:
    BULK_BREAKS[rule] = partial(rewrite, function, old, new)


# What an owner accepts.
bulk_break(
    "no ballot below a promise is accepted",
    bulk_rules._may_accept,
    "register.promised",
    "NO_BALLOT",
)
bulk_break(
    "a prepared ballot below a promise is refused",
    bulk_rules._may_accept,
    "ballot >= register.promised",
    "True",
)
bulk_break(
    "a conditional ballot is promised only once", bulk_rules._may_accept, "ballot <= ", "ballot < "
)
bulk_break(
    "a base below the accepted ballot is refused",
    bulk_rules._may_accept,
    "register.accepted or meta.cutoff",
    "meta.cutoff",
)
bulk_break("a base below the cutoff is refused", bulk_rules._may_accept, " or meta.cutoff", "")
bulk_break(
    "a new key's version exceeds the GC watermark",
    bulk_rules._follows_watermark,
    "version > ",
    "version >= ",
)
bulk_break(
    "a new key refuses the ids below the GC watermark",
    bulk_rules._follows_watermark,
    "meta.watermark.id",
    "b''",
)
bulk_break(
    "a key whose base is a cutoff counts as new",
    bulk_rules._may_accept,
    "base.endswith(NO_NODE_ID)",
    "False",
)
bulk_break(
    "an owner that may not vote refuses", BulkRules.vote, "acceptor.votes_for(partition)", "True"
)
bulk_break(
    "an owner with other acceptor ids refuses", BulkRules.vote, "meta.acceptor_ids == ids", "True"
)
bulk_break(
    "an owner promises the following ballot", BulkRules.vote, "ids + message.following", "ballot"
)
bulk_break("an owner times a TTL from its accept", BulkRules.vote, "is_new=True", "is_new=False")
bulk_break("a corrupt request is refused", BulkRules.vote, "is_valid_request(message)", "True")
bulk_break(
    "the reply waits for the fsync",
    BulkProposer.on_accept,
    "registers.reply_after_all(to, reply)",
    "[Reply(to, reply)]",
)

# Which ballot a proposer uses.
bulk_break(
    "the proposer promises a conditional ballot",
    bulk_rules.promise_unlogged,
    "encode_register(ballot,",
    "encode_register(register.promised,",
)
bulk_break(
    "a conditional ballot exceeds the proposer's promise",
    bulk_rules.promise_unlogged,
    "register.promised < ",
    "",
)
bulk_break(
    "a conditional ballot is reserved",
    bulk_rules.promise_unlogged,
    " <= acceptor.meta(partition).reserved",
    "",
)
bulk_break("the reservation is fsynced", bulk_rules.promise_unlogged, "registers.pending", "()")
bulk_break(
    "the base is fsynced",
    bulk_rules.promise_unlogged,
    "register.content))",
    "register.content)) is not None",
)
bulk_break(
    "conditional ballots need a majority of at most two",
    BulkProposer._begin_bulk,
    "quorum <= 2",
    "True",
)
bulk_break("a prepared ballot is used once", bulk_rules._propose, "prepared.pop", "prepared.get")
bulk_break(
    "a prepared ballot needs the previous write",
    bulk_rules._propose,
    "previous != register.accepted",
    "False",
)
bulk_break(
    "a prepared ballot needs the current acceptor ids",
    bulk_rules._propose,
    "has_acceptor_ids(ballot, meta.acceptor_ids)",
    "ballot",
)
bulk_break("an absent key's base is the cutoff", bulk_rules._propose, " or meta.cutoff", "")
bulk_break(
    "an absent key starts from the GC watermark",
    bulk_rules._propose,
    "meta.watermark.content",
    "Content()",
)

# Which writes get a round of their own.
bulk_break(
    "a proposer that may not vote proposes nothing",
    bulk_rules._propose,
    "acceptor.votes_for(partition)",
    "True",
)
bulk_break("a failed condition is not proposed", bulk_rules._propose, "after is before", "False")
bulk_break("a get of a live value is not proposed", bulk_rules._propose, "before is not held", "1")
bulk_break("a get commits an expiry in one round trip", bulk_rules._propose, "Kind.GET", "None")
bulk_break("a failed get is never of unknown outcome", BulkProposer._abandon, "Kind.GET", "None")
bulk_break("a retry is not proposed", BulkProposer.on_operate, " or message.again", "")
bulk_break(
    "an id from the future is not proposed",
    bulk_rules._propose,
    "is_ahead(operation.id, state.wall_ms)",
    "False",
)
bulk_break("a repeated key is not proposed", bulk._unique_rows, "counts[key] == 1", "True")
bulk_break(
    "a key in a bulk round is not proposed", bulk_rules._propose, "place in state.in_bulk", "False"
)
bulk_break(
    "a key in its own round is not proposed",
    bulk_rules._propose,
    "place in state.in_rounds",
    "False",
)
bulk_break(
    "a write that depends on an expiry asks other owners",
    bulk_rules._depends_on_expiry,
    "not is_blind",
    "False",
)
bulk_break(
    "a write that keeps a TTL asks other owners",
    bulk_rules._depends_on_expiry,
    "operation.ttl_ms == KEEP_TTL",
    "False",
)
bulk_break(
    "an estimated age expires nothing",
    bulk_rules.observed_age_ms,
    "not is_estimate",
    "True",
)
bulk_break("a round has a size limit", BulkRules.propose, "size <= state.max_bytes", "True")

# How a round ends.
bulk_break(
    "the proposer is not the first to accept a conditional ballot",
    BulkProposer._may_vote_first,
    "self.quorum == 1",
    "True",
)
bulk_break("a round needs a majority", BulkProposer.on_accepted, "needed == 0", "needed <= 1")
bulk_break("a refusal is no vote", BulkProposer.on_accepted, " or reply.refused", "")
bulk_break(
    "a write that an owner may yet accept is unknown",
    BulkProposer._abandon,
    "refusals[at] < bulk.asked",
    "not refusals[at]",
)
bulk_break(
    "a lost reply is no refusal",
    BulkProposer._on_not_accepted,
    "isinstance(reply, Refused) and reply.code in NOT_VOTED",
    "True",
)
bulk_break(
    "the proposer's own vote makes a write unknown",
    BulkProposer._vote_too,
    "bulk.asked += 1",
    "pass",
)
bulk_break(
    "a write that all have refused is not applied",
    BulkProposer._abandon,
    "refusals[at] < bulk.asked",
    "True",
)
bulk_break("a change of owners ends a round", BulkProposer.on_ring, "list(self._bulks)", "()")
bulk_break(
    "a refused round does not wait for a silent owner", BulkProposer.on_tick, "is_stuck or ", ""
)
bulk_break(
    "an outbid round does not wait for a silent owner",
    BulkProposer._on_not_accepted,
    "_is_outbid(request, reply)",
    "False",
)
bulk_break(
    "an outbid round of one key does not wait for a silent owner",
    Proposer._on_vote,
    "vote.promised and current",
    "False and current",
)
bulk_break(
    "a slow round goes on while the missing owner is down",
    BulkProposer._is_stuck,
    "missing > len(down)",
    "missing",
)
bulk_break(
    "a late refusal raises the next ballot",
    BulkProposer._on_not_accepted,
    "self.on_promised(promised)",
    "pass",
)
bulk_break(
    "queued operations follow a round", BulkProposer._finish, "if self._queues:", "if False:"
)
bulk_break("a request is begun once", BulkProposer.on_operate, "out is None", "not out")
