"""Emulates members of earlier releases by restricting the current server code."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, get_args

from dynamo_ray.core.client.call import Call
from dynamo_ray.core.client.coordinators import Coordinators
from dynamo_ray.core.coordination.minted_keys import MintedKeys
from dynamo_ray.core.coordination.node_conditions import NodeConditions
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.requests import GetRequest
from dynamo_ray.core.membership.levels import LATEST, REVISIONS, Level
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.membership.missed_copies import MissedCopies
from dynamo_ray.core.membership.ring import Ring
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
from dynamo_ray.core.messages.unions import ExactRepairRequest
from dynamo_ray.core.messages.watches import ClientPoll, Poll
from dynamo_ray.core.node.log_wait import LogWait
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.hints import Hints
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.versions import taking_effect
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.version import clock_of
from dynamo_ray.server.coordinator.server import CoordinatorServer
from dynamo_ray.server.feature_levels import FeatureNegotiation
from dynamo_ray.server.member_server import MemberServer, reply_to
from dynamo_ray.server.node import server as nodes
from dynamo_ray.server.node import storage
from dynamo_ray.server.node.disk_check import DiskCheckDriver
from dynamo_ray.server.node.requests import BLOCK_KINDS
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.server.view_replies import ViewReplies
from dynamo_ray.sim.network import message_of
from dynamo_ray.sim.plan import CURRENT, RELEASE_0_10
from dynamo_ray.sim.virtual.patching import Patches
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import Disk
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.handshake import ConnectingHandshake

_FOR_EXACT_KEYS = ClientExact, Operate, Vote, RecoverRegisters, TransferRegisters, Forget
MIN_LEVELS: Mapping[int, Level] = {
    **{one.KIND: Level.EXACT for one in _FOR_EXACT_KEYS},
    **dict.fromkeys([ClientRange.KIND, Range.KIND], Level.PUBLISHED),
    FetchExact.KIND: Level.QUORUM_READS,
    **dict.fromkeys([ClientPoll.KIND, Poll.KIND], Level.MORE_EXACT),
    **dict.fromkeys([ListBallots.KIND, SetCutoff.KIND], Level.CUTOFFS),
    Accept.KIND: Level.BULK_ROUNDS,
    BOOKMARKS: Level.EARLY_REMOVAL,
    **{one.KIND: Level.BLOCKS for one in get_args(ExactRepairRequest)},
    RaiseFloor.KIND: Level.BLOCKS,
    MISSED: Level.BLOCKS,
    **dict.fromkeys(BLOCK_KINDS, Level.BLOCKS),
    HOLDINGS: Level.DRAINED,
}
ROWS = 10, 3, 4, 2  # field counts of a membership record, slot, transfer request and removal
FIELDS_OF_0_9 = "records", "backups", "unlisted", "is_needed"
NO_FOLDER = "none"  # a dummy folder for the exact-key files of releases that have no exact keys
UNKNOWN_FIELD = Refused(Code.BAD_REQUEST, "the request has a field that this release does not know")
UNKNOWN_OPTION = Refused(Code.BAD_REQUEST, "the put has an option that this release does not know")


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
    if level < CURRENT and kind in (Mint.KIND, Merge.KIND):
        message = message_of(kind, fields)
        if any(getattr(message, name, None) for name in ("may_spare", "digest_reports")):
            return UNKNOWN_FIELD
    if level < CURRENT and kind == ClientPut.KIND and (message := message_of(kind, fields)):
        if message.options.began_ms or (message.options.mint_by_ms and level < RELEASE_0_10):
            return UNKNOWN_OPTION
    if level < RELEASE_0_10 and kind in (Range.KIND, ClientRange.KIND):
        message = message_of(kind, fields)
        if any(getattr(message, name, None) for name in ("with_sizes", "dead_at_ms")):
            return UNKNOWN_FIELD
    if level < Level.DRAINED and kind in (Confirm.KIND, Merge.KIND):
        message = message_of(kind, fields)
        if any(getattr(message, name, None) for name in FIELDS_OF_0_9):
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
    _restrict_to_0_10(patches, lambda: get_level() < CURRENT)
    _restrict_to_0_9(patches, lambda: get_level() < RELEASE_0_10)
    _restrict_to_0_8(patches, lambda: get_level() < Level.DRAINED)

    @patches.wrap(MemberServer, "handle")
    def handle(
        original: Any, self: MemberServer, sender: Any, call: int, kind: int, fields: Any
    ) -> None:
        refused = refusal(get_level(), kind, fields)
        if refused is None:
            original(self, sender, call, kind, fields)
        else:
            reply_to(sender, call, Refused.KIND, to_fields(refused))

    def publish(original: Any, self: MemberServer, record: MemberRecord) -> None:
        shown = min(get_level(), LATEST) if get_level() >= Level.PUBLISHED else 0
        original(self, replace(record, revision=shown * REVISIONS + record.revision % REVISIONS))

    patches.wrap(MemberServer, "join")(publish)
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


def _instead(
    patches: Patches, is_old: Callable[[], bool], where: Any, name: str, old: Callable[..., Any]
) -> None:
    patches.wrap(where, name)(lambda new, *args: (old if is_old() else new)(*args))


def _restrict_to_0_10(patches: Patches, is_old: Callable[[], bool]) -> None:
    """Take away what this release has added in Python, while `is_old()`."""
    instead = partial(_instead, patches, is_old)
    # Reads mark no put, a resend replaces all that its node holds, and a second put is a new one.
    instead(GetRequest, "_mark_puts", lambda *_: None)
    instead(MintedKeys, "_digest_reports", lambda _: False)
    instead(MintedKeys, "_must_spare", lambda *_: False)
    instead(MintedKeys, "_second_context", lambda _, __, own, seen: merge(own, clock_of(seen)))
    instead(Put, "_as_resend", lambda put: replace(put._mint, again=True))
    instead(taking_effect, "_first_put_id", lambda *_: None)

    @patches.wrap(Call, "_attempt")
    def attempt(original: Any, *args: Any) -> Any:
        made = original(*args)
        if is_old():  # a resend does not say when its call began
            made.began = None
        return made


def _restrict_to_0_9(patches: Patches, is_old: Callable[[], bool]) -> None:
    """Take away what release 0.10 has added, while `is_old()`."""

    @patches.wrap(Coordinators, "window_s")
    def window_s(original: Any, *args: Any) -> Any:
        return 0.0 if is_old() else original(*args)

    @patches.wrap(CoordinatorServer, "on_open")
    def on_open(original: Any, self: CoordinatorServer, connection: Connection) -> None:
        original(self, connection)
        if is_old():  # so that requests reach the C code only after `refusal` has seen them
            connection.interceptor = None


def _restrict_to_0_8(patches: Patches, is_old: Callable[[], bool]) -> None:
    """Take away what release 0.9 has added, while `is_old()`."""

    instead = partial(_instead, patches, is_old)
    # Nodes report no condition, wait for a stuck log, and give any copy all the room for hints.
    instead(Node, "condition", lambda _: 0)
    instead(LogWait, "on_tick", lambda *_: None)
    instead(Hints, "admit_beyond_w", Hints.has_room)
    # Coordinators ignore conditions, and count a stand-in as an owner, so no put is `degraded`.
    instead(NodeConditions, "on_reported", lambda *_: False)
    instead(NodeConditions, "on_tick", lambda *_: None)
    instead(Put, "_has_strict_quorum", lambda *_: True)
    instead(Put, "_send_needed", lambda _: [])

    @patches.wrap(Put, "_stand_in_for")
    def stand_in_for(original: Any, self: Put, owner: bytes) -> Any:
        if is_old():  # it asks the next stand-in, even if one had no room
            self._full_stand_ins = ()
        return original(self, owner)

    drained = vars(Ring)["drained"].func  # such a node is a stand-in
    patches.set(Ring, drained=property(lambda ring: frozenset() if is_old() else drained(ring)))

    @patches.wrap(ViewReplies, "reply")
    def view_reply(original: Any, self: ViewReplies, request: Sequence[Any], *more: Any) -> Any:
        return original(self, request[:1] if is_old() else request, *more)

    @patches.wrap(ConnectingHandshake, "__init__")
    def connect(original: Any, self: ConnectingHandshake, *args: Any, **named: Any) -> None:
        original(self, *args, **named)
        if is_old():  # it does not ask for `PutDone.degraded`
            self.hello = self.hello[:-1]

    @patches.wrap(CoordinatorServer, "on_open")
    def on_open(original: Any, self: CoordinatorServer, connection: Connection) -> None:
        connection.knows_degraded_puts &= not is_old()
        original(self, connection)
