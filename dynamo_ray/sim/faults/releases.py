"""Emulates members of earlier releases by restricting the current server code."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, get_args

from dynamo_ray.core.membership.levels import REVISIONS, Level
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.membership.missed_copies import MissedCopies
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.encoding import to_fields, unknown_kind
from dynamo_ray.core.messages.exact import ClientExact, FetchExact, Kind, Operate, level_of
from dynamo_ray.core.messages.kinds import BOOKMARKS, HOLDINGS, MISSED
from dynamo_ray.core.messages.messages import ClientPut, Code, Fetch, Merge, Mint, Refused
from dynamo_ray.core.messages.paxos import (
    Accept,
    Forget,
    ListBallots,
    RaiseFloor,
    RecoverRegisters,
    SetCutoff,
    TransferRegisters,
    Vote,
)
from dynamo_ray.core.messages.ranges import ClientRange, Range
from dynamo_ray.core.messages.repair import Confirm
from dynamo_ray.core.messages.unions import HealingRequest
from dynamo_ray.core.messages.watches import ClientPoll, Poll
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.server.feature_levels import FeatureNegotiation
from dynamo_ray.server.member import Member, reply_to
from dynamo_ray.server.node import server as nodes
from dynamo_ray.server.node import storage
from dynamo_ray.server.node.disk_check import DiskCheckDriver
from dynamo_ray.server.node.requests import BLOCK_KINDS
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.sim.network import message_of
from dynamo_ray.sim.virtual.patching import Patches
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import Disk

_FOR_EXACT_KEYS = ClientExact, Operate, Vote, RecoverRegisters, TransferRegisters, Forget
MIN_LEVELS: Mapping[int, Level] = {
    **{one.KIND: Level.EXACT for one in _FOR_EXACT_KEYS},
    **dict.fromkeys([ClientRange.KIND, Range.KIND], Level.PUBLISHED),
    FetchExact.KIND: Level.QUORUM_READS,
    **dict.fromkeys([ClientPoll.KIND, Poll.KIND], Level.MORE_EXACT),
    **dict.fromkeys([ListBallots.KIND, SetCutoff.KIND], Level.CUTOFFS),
    Accept.KIND: Level.BULK_ROUNDS,
    BOOKMARKS: Level.EARLY_REMOVAL,
    **{one.KIND: Level.BLOCKS for one in get_args(HealingRequest)},
    RaiseFloor.KIND: Level.BLOCKS,
    MISSED: Level.BLOCKS,
    **dict.fromkeys(BLOCK_KINDS, Level.BLOCKS),
    HOLDINGS: Level.DRAINED,
}
ROWS = 10, 3, 4, 2  # field counts of a membership record, slot, transfer request and removal
NO_FOLDER = "none"  # a dummy folder for the exact-key files of releases that have no exact keys
UNKNOWN_FIELD = Refused(Code.BAD_REQUEST, "the request has a field that this release does not know")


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
    if level < Level.DRAINED and kind == Confirm.KIND:
        if getattr(message_of(kind, fields), "unlisted", ()):
            return UNKNOWN_FIELD
    if level < Level.DIGESTS and kind in (Mint.KIND, Fetch.KIND):
        if getattr(message_of(kind, fields), "digest_above", 0):
            return UNKNOWN_FIELD
    if level < Level.SURVIVORS and kind in (Mint.KIND, Merge.KIND):
        if getattr(message_of(kind, fields), "overwrites", False):
            return UNKNOWN_FIELD
    if level < Level.ENDS and kind in (Mint.KIND, ClientPut.KIND):
        message = message_of(kind, fields)
        if message is not None and getattr(message, "options", message).again:
            return UNKNOWN_FIELD
    return None


def is_old_format(rows: Sequence[Sequence[Sequence[Any]]]) -> bool:
    """Return whether an encoded membership view has just the fields that old releases expect."""
    return all(len(row) == count for count, some in zip(ROWS, rows, strict=True) for row in some)


def restrict(patches: Patches, get_level: Callable[[], int]) -> None:
    """Patch the server code so that it acts like earlier releases.

    `get_level` returns the feature level of the simulated process that is currently running.
    """

    @patches.wrap(Member, "handle")
    def handle(original: Any, self: Member, sender: Any, call: int, kind: int, fields: Any) -> None:
        refused = refusal(get_level(), kind, fields)
        if refused is None:
            original(self, sender, call, kind, fields)
        else:
            reply_to(sender, call, Refused.KIND, to_fields(refused))

    def publish(original: Any, self: Member, record: MemberRecord) -> None:
        shown = get_level() if get_level() >= Level.PUBLISHED else 0
        original(self, replace(record, revision=shown * REVISIONS + record.revision % REVISIONS))

    patches.wrap(Member, "join")(publish)
    patches.wrap(NodeServer, "announce")(publish)

    @patches.wrap(NodeServer, "summary")
    def summary(original: Any, self: NodeServer) -> dict[str, Any]:
        since = {"lane": Level.DELTAS, "exact": Level.EXACT, "behind": Level.BLOCKS}
        hidden = {name for name, level in since.items() if get_level() < level}
        return {name: one for name, one in original(self).items() if name not in hidden}

    @patches.wrap(NodeServer, "start_voting")
    def start_voting(original: Any, self: NodeServer) -> None:
        if get_level() >= Level.EXACT:
            original(self)

    @patches.wrap(NodeServer, "__init__")
    def new_server(original: Any, self: NodeServer, *args: Any) -> None:
        original(self, *args)
        if get_level() < Level.DELTAS:
            self.node.replica.delta_threshold = sys.maxsize
        if get_level() < Level.EARLY_REMOVAL:
            self.disk_check.may_serve = True

    @patches.wrap(Replica, "on_placement")
    def on_placement(original: Any, self: Replica, placement: Placement) -> None:
        original(self, placement)
        if get_level() < Level.BLOCKS:
            self.without_blocks = frozenset(one.node for one in placement.ring.members)

    @patches.wrap(FeatureNegotiation, "announced_by_nodes")
    def announced_by_nodes(original: Any, self: FeatureNegotiation, level: Level) -> Any:
        return get_level() >= level and original(self, level)

    @patches.wrap(MissedCopies, "add")
    def add_missed(original: Any, *args: Any) -> None:
        if get_level() >= Level.BLOCKS:
            original(*args)

    def if_checks_disks(original: Any, *args: Any) -> Any:
        return original(*args) if get_level() >= Level.EARLY_REMOVAL else None

    patches.wrap(DiskCheckDriver, "on_tick")(if_checks_disks)
    patches.wrap(DiskCheckDriver, "on_gossip_done")(if_checks_disks)
    patches.wrap(storage, "save_bookmarks")(if_checks_disks)
    patches.wrap(storage, "apply_verdict")(if_checks_disks)

    @patches.wrap(storage, "mark_legacy")
    def opened(original: Any, disk: Disk, is_founder: bool = True) -> None:
        level, known = get_level(), identities.load(disk)
        if known is not None and known.level > level:
            raise OldReleaseError(
                f"the data directory {disk.name} needs feature level {known.level}, but this node's"
                f" release supports only level {level}; start the node with a newer release"
            )
        if level >= Level.EXACT:
            # The first release with exact keys ignored the other nodes' releases when it joined.
            original(disk, is_founder or level < Level.PUBLISHED)

    @patches.wrap(nodes, "open_registers")
    def registers_of(original: Any, data_dir: str, *args: Any) -> Any:
        has_one = get_level() >= Level.EXACT
        return original(data_dir if has_one else f"{data_dir}/{NO_FOLDER}", *args)
