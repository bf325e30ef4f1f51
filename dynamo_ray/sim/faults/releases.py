"""Emulates members of earlier releases by restricting the current server code."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from dynamo_ray.core.membership.levels import REVISIONS, Level
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.messages.encoding import to_fields, unknown_kind
from dynamo_ray.core.messages.exact import ClientExact, FetchExact, Kind, Operate, level_of
from dynamo_ray.core.messages.messages import ClientPut, Code, Mint, Refused
from dynamo_ray.core.messages.paxos import (
    Forget,
    ListBallots,
    RecoverRegisters,
    SetCutoff,
    TransferRegisters,
    Vote,
)
from dynamo_ray.core.messages.ranges import ClientRange, Range
from dynamo_ray.core.messages.watches import ClientPoll, Poll
from dynamo_ray.server.member import Member, reply_to
from dynamo_ray.server.node import server as nodes
from dynamo_ray.server.node import storage
from dynamo_ray.server.node.register_store import open_registers
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.sim.network import message_of
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.markers import mark_legacy

MIN_LEVELS: Mapping[int, Level] = {
    **dict.fromkeys(
        [
            one.KIND
            for one in (ClientExact, Operate, Vote, RecoverRegisters, TransferRegisters, Forget)
        ],
        Level.EXACT,
    ),
    **dict.fromkeys([ClientRange.KIND, Range.KIND], Level.PUBLISHED),
    FetchExact.KIND: Level.QUORUM_READS,
    **dict.fromkeys([ClientPoll.KIND, Poll.KIND], Level.MORE_EXACT),
    **dict.fromkeys([ListBallots.KIND, SetCutoff.KIND], Level.CUTOFFS),
}
ROWS = 10, 3, 4, 2  # field counts of a membership record, slot, transfer request and end
NO_FOLDER = "none"  # a dummy folder for the exact-key files of releases that have no exact keys
Patches = list[tuple[Any, dict[str, Any]]]


class OldReleaseError(Exception):
    """Raised when a simulated old release opens a data directory that requires a newer release."""


def refusal(level: int, kind: int, fields: Sequence[Any]) -> Refused | None:
    """Return the refusal with which a member of feature level `level` answers this message.

    Returns None if such a member supports the message.
    """
    if level < MIN_LEVELS.get(kind, Level.FIRST):
        return Refused(Code.BAD_REQUEST, unknown_kind(kind))
    if level < level_of(Kind) and kind in (ClientExact.KIND, Operate.KIND):
        message = message_of(kind, fields)
        if message is not None and level < level_of(message.kinds):
            return Refused(Code.BAD_REQUEST, "this release does not know one of the operations")
    if level < Level.ENDS and kind in (Mint.KIND, ClientPut.KIND):
        message = message_of(kind, fields)
        if message is not None and getattr(message, "options", message).again:
            return Refused(
                Code.BAD_REQUEST, "the request has a field that this release does not know"
            )
    return None


def is_old_format(rows: Sequence[Sequence[Sequence[Any]]]) -> bool:
    """Return whether each row of this encoded view has as many fields as old releases expect."""
    return all(len(row) == count for count, some in zip(ROWS, rows, strict=True) for row in some)


def restrictions(get_level: Callable[[], int]) -> Patches:
    """Return the monkey patches that make the server code act like earlier releases.

    Each patch is a pair: a class or module, and the {name: replacement} attributes to set on it.
    `get_level` returns the feature level of the simulated process that is currently running.
    """
    handle, join, announce, start_voting = (
        Member.handle,
        Member.join,
        NodeServer.announce,
        NodeServer.start_voting,
    )
    status, begin = NodeServer.summary, NodeServer.__init__

    def on_message(self: Member, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        refused = refusal(get_level(), kind, fields)
        if refused is None:
            handle(self, connection, call, kind, fields)
        else:
            reply_to(connection, call, Refused.KIND, to_fields(refused))

    def published(record: MemberRecord) -> MemberRecord:
        shown = get_level() if get_level() >= Level.PUBLISHED else 0
        return replace(record, revision=shown * REVISIONS + record.revision % REVISIONS)

    def restricted_status(self: NodeServer) -> dict[str, Any]:
        since = {"lane": Level.DELTAS, "exact": Level.EXACT}
        hidden = {name for name, level in since.items() if get_level() < level}
        return {name: one for name, one in status(self).items() if name not in hidden}

    def may_vote(self: NodeServer) -> None:
        if get_level() >= Level.EXACT:
            start_voting(self)

    def new_server(self: NodeServer, *args: Any) -> None:
        begin(self, *args)
        if get_level() < Level.DELTAS:
            self.node.replica.delta_threshold = sys.maxsize

    def opened(disk: Disk, is_founder: bool = True) -> None:
        level, known = get_level(), identities.load(disk)
        if known is not None and known.level > level:
            raise OldReleaseError(
                f"the data directory {disk.name} needs feature level {known.level}, but this node's"
                f" release supports only level {level}; start the node with a newer release"
            )
        if level >= Level.EXACT:
            # The first release with exact keys ignored the other nodes' releases when it joined.
            mark_legacy(disk, is_founder or level < Level.PUBLISHED)

    def registers_of(data_dir: str, *args: Any) -> Any:
        has_one = get_level() >= Level.EXACT
        return open_registers(data_dir if has_one else f"{data_dir}/{NO_FOLDER}", *args)

    return [
        (Member, {"handle": on_message, "join": lambda self, one: join(self, published(one))}),
        (
            NodeServer,
            {
                "__init__": new_server,
                "announce": lambda self, one: announce(self, published(one)),
                "summary": restricted_status,
                "start_voting": may_vote,
            },
        ),
        (storage, {"mark_legacy": opened}),
        (nodes, {"open_registers": registers_of}),
    ]
