"""Collects a cluster's status by querying every member directly, without Ray."""

import asyncio
import json
import socket
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from html import escape
from typing import Any

from dynamo_ray.admin.add_ons import RedisStatus, redis_status
from dynamo_ray.admin.autoscaling_status import FollowingStatus, autoscaling_status
from dynamo_ray.client.transport.channels import call_channel
from dynamo_ray.client.transport.own_faults import raise_own_fault
from dynamo_ray.client.transport.relaying import relay
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.absence import Absence, absence_of
from dynamo_ray.core.membership.crowding import crowding
from dynamo_ray.core.membership.health import Problem, problems
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.ring import Member, by_name
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.membership.slow_members import SlowMember, slow_members
from dynamo_ray.core.messages.kinds import STATUS, STATUS_SUMMARY, STATUSED, UNANSWERED
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.node.dead_data import split_of
from dynamo_ray.errors import ClusterNotFoundError
from dynamo_ray.process import runtime
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import CallError, Failure, RefusalCode, RefusedError, WireError
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import Credentials
from dynamo_ray.wire.open_files import AT_LIMIT
from dynamo_ray.wire.options import Options, ignore

REQUEST_S = 1.0
PROBE_S = 0.3
MAX_DETAILED = 32  # with more nodes, the status leaves out what coordinators know of each node
# The state shown for a node that has run out of each resource.
SHORTAGE_STATES = {"disk": "read-only", "memory": "full"}
UNREACHABLE = "unreachable from here"  # although the other members hear it
RELAYED = "relayed"
# {member: {family: rows}}, as in core/metrics/families.py.
Metrics = dict[str, dict[str, Rows]]


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status that a storage node reports: its health, key count, memory, disk and so on."""

    name: str
    state: str
    zone: str = ""
    address: str = ""
    pid: int = 0
    incarnation: str = ""
    keys: int = 0
    bytes: int = 0
    hints: dict[str, int] = field(default_factory=dict)
    log_bytes: int = 0
    weight: float = 1.0
    owned: int = 0
    doubted: int = 0
    handover: dict[str, Any] = field(default_factory=dict)
    repair: dict[str, Any] = field(default_factory=dict)
    longest_hold_ms: float = 0.0
    recovery: dict[str, Any] = field(default_factory=dict)
    snapshot: dict[str, Any] = field(default_factory=dict)
    lane: str = ""
    lacks: str = ""
    memory: dict[str, Any] = field(default_factory=dict)
    disk: dict[str, Any] = field(default_factory=dict)
    advice: list[str] = field(default_factory=list)
    machine: str = ""
    exact: dict[str, Any] = field(default_factory=dict)
    version: str = ""
    tls: dict[str, Any] = field(default_factory=dict)
    live_keys: int = 0  # unlike `keys`, without deleted and expired keys
    live_keys_estimated: bool = False
    fast_path: bool = False  # whether the node reports that it uses the C extension
    clock_offset_s: float | None = None  # its machine's clock minus the cluster's time
    garbage: dict[str, int] = field(default_factory=dict)
    checks_disk: bool = False
    behind: int = 0  # the partitions that it has yet to compare for missed writes
    behind_with: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    missing_votes: list[int] = field(default_factory=list)
    progress: dict[str, dict[str, Any]] = field(default_factory=dict)
    rate_limits: dict[str, int] = field(default_factory=dict)
    limited_by: list[str] = field(default_factory=list)
    drain: dict[str, Any] = field(default_factory=dict)  # has `left_s` while Ray drains its machine
    stall_ms: float | None = None  # for how long its process keeps pausing, of late
    fsync_ms: float | None = None  # how long its fsyncs take, of late
    lost_files: str = ""  # why a restart would not find all its data
    failing_writes: dict[str, str] = field(default_factory=dict)  # the last error, by kind
    unsynced_s: float | None = None  # the age of its oldest acknowledged write without an fsync
    sync_s: float | None = None  # its setting `times.sync_s`
    log_failed: bool = False  # unlike a node that is only short of disk space, it takes no deletes

    def __setstate__(self, values: list[Any]) -> None:
        # A pickle of an earlier release lacks the last fields, which then get their defaults.
        known = dict(zip(self.__dataclass_fields__, values, strict=False))
        NodeStatus.__init__(self, **known)

    @property
    def answers_reads(self) -> bool:
        """Whether the node serves reads, which it does even if its disk or memory is full."""
        return self.state in ("up", UNREACHABLE, *SHORTAGE_STATES.values())

    @property
    def own_state(self) -> str:
        """The state without a mere shortage, as in the node's own report: a full node is "up"."""
        return "up" if self.answers_reads and not self.log_failed else self.state

    @property
    def label(self) -> str:
        """The state to display. At weight 0, "up" is shown as "draining" or "drained"."""
        if self.state != "up" or self.weight:
            return self.state
        return "draining" if self.owned else "drained"

    def __repr__(self) -> str:
        keys = f", {_live_keys(self)} keys" if self.pid else ""
        return f"NodeStatus({self.name!r}, {self.label}{keys})"


@dataclass(frozen=True, slots=True)
class Status:
    """The status of a cluster: its settings, and what each node and coordinator reports."""

    name: str
    cluster_id: str
    n: int
    r: int
    w: int
    partitions: int
    durability: str
    nodes: list[NodeStatus]
    coordinators: list[dict[str, Any]]
    encrypted: bool = False  # whether all members that answer use TLS
    certificates_expire: int | None = None  # the earliest expiry, in seconds since 1970
    redis: RedisStatus = field(default_factory=RedisStatus)
    # The numbers of partitions whose copies share a "machine", or only a "zone", without need.
    crowded: dict[str, int] = field(default_factory=dict)
    following: FollowingStatus = field(default_factory=FollowingStatus)
    grace_s: float = 0.0  # the setting `times.grace_s`
    moving: int = 0  # the partition copies that are to move to other nodes
    absent: Absence = field(default_factory=Absence)
    relayed: list[str] = field(default_factory=list)  # the members that only a coordinator reached

    @property
    def placement_problems(self) -> list[str]:
        """Warnings about partitions whose replicas needlessly share a machine or a zone."""
        when = " once all nodes are up" * any(node.state == "down" for node in self.nodes)
        return [
            f"{count:,} of {self.partitions:,} partitions have copies that share a {place} without"
            f" need, so one failed {place} takes several of them; `dynamo-ray ring commit` spreads"
            f" them{when}"
            for place, count in self.crowded.items()
        ]

    @property
    def problems(self) -> list[Problem]:
        """The reasons why the cluster is not healthy, each with its `member`, `kind` and `text`."""
        return problems(statuses_of(self), getattr(self, "moving", 0), self.n)

    @property
    def slow_members(self) -> list[SlowMember]:
        """The members that are much slower than the others, each with `member`, `cause`, `text`."""
        nodes = {node.name: fields_of(node) for node in self.nodes if node.pid}
        return slow_members(nodes, {one["name"]: one for one in self.coordinators})

    @property
    def healthy(self) -> bool:
        """True if a node may be taken down: all members are up, and all copies are complete."""
        return not self.problems

    def to_dict(self) -> dict[str, Any]:
        """Return the status as plain values, for JSON."""
        found = [one._asdict() for one in self.problems]
        health = {"healthy": not found, "problems": found}
        slow = [one._asdict() for one in self.slow_members]
        return {"schema": "dynamo_ray.status/1", **health, "slow_members": slow, **asdict(self)}

    def __repr__(self) -> str:
        return f"Status({self.name!r}, {self._summary()})"

    def _repr_html_(self) -> str:
        """Return a table of the members, which notebooks show instead of the repr."""
        rows = [_html_row("th", "member", "state", "machine", "address", "keys", "bytes", "hints")]
        for node in self.nodes:
            counts = _live_keys(node), f"{node.bytes:,}", f"{sum(node.hints.values()):,}"
            known = counts if node.pid else ("", "", "")
            rows.append(_html_row("td", node.name, node.label, node.machine, node.address, *known))
        for one in self.coordinators:
            place = one.get("machine", ""), one["address"]
            rows.append(_html_row("td", one["name"], one["state"], *place, "", "", ""))
        caption = escape(f"{self.name}: {self._summary()}")
        return f"<table><caption>{caption}</caption>{''.join(rows)}</table>"

    def _summary(self) -> str:
        up = f"{sum(node.answers_reads for node in self.nodes)} of {len(self.nodes)} nodes up"
        if full := sum(node.state in SHORTAGE_STATES.values() for node in self.nodes):
            up += f" ({full} without room)"
        health = "healthy" if self.healthy else "degraded"
        return f"{health}, {up}, N={self.n} R={self.r} W={self.w}"


def statuses_of(status: Status) -> dict[str, dict[str, Any]]:
    """Return the fields of each node and coordinator, by its name."""
    return {one["name"]: one for one in (*map(fields_of, status.nodes), *status.coordinators)}


def fields_of(node: NodeStatus) -> dict[str, Any]:
    """Return a node's status by field, without the deep copy that `asdict` makes."""
    return {name: getattr(node, name) for name in NodeStatus.__dataclass_fields__}


def _live_keys(node: NodeStatus) -> str:
    return f"{'~' * node.live_keys_estimated}{node.live_keys:,}"


def _html_row(tag: str, *cells: str) -> str:
    return f"<tr>{''.join(f'<{tag}>{escape(cell)}</{tag}>' for cell in cells)}</tr>"


async def status(session: Session, credentials: Credentials) -> Status:
    records, is_forwarded = members_in(session.view), session.is_forwarded
    request = (STATUS_SUMMARY,) if len(session.view.nodes()) > MAX_DETAILED else ()
    credentials, outcomes = session.current(credentials), list[WireError | None]()

    async def ask(record: MemberRecord) -> dict[str, Any] | None:
        answer = await _ask(record, credentials, request, outcomes.append)
        # A proxy may accept connections to any address.
        is_doubted = answer == silent_status(record) and is_forwarded
        if answer is not None and not is_doubted:
            return answer
        return await relayed_status(session, record, request)

    answers = await asyncio.gather(*map(ask, records))
    if not any(answer and answer.get(RELAYED) for answer in answers):
        raise_own_fault(outcomes)
    if is_forwarded:
        raise_if_cut_off(answers)
    known = {record.name: answer for record, answer in zip(records, answers, strict=True)}
    return status_from(session.placement(), known)[0]


def raise_if_cut_off(answers: Iterable[dict[str, Any] | None]) -> None:
    """Raise an error if nobody has answered a process that depends on a forwarded port."""
    if not any(answer and "role" in answer for answer in answers):
        raise ClusterNotFoundError(
            "the coordinator through which this process reached the cluster does not answer, so"
            " the members' state is unknown; check the forwarded port, or forward another"
        )


async def relayed_status(
    session: Session, record: MemberRecord, request: Sequence[str]
) -> dict[str, Any] | None:
    """Return the status of a member that this process cannot reach, or None if it is down."""
    reply = await relay(session, record.name, STATUS, request, REQUEST_S)
    if reply is not None and reply[0] == Refused.KIND:  # perhaps it is the only one in reach
        for one in session.connected_members():
            welcome = getattr(getattr(one, "connection", None), "welcome", None)
            if welcome is not None and welcome.identity.server_id == record.member:
                fields = await call_channel(one, STATUS, request, REQUEST_S)
                reply = (STATUSED, fields) if fields else reply
    if reply is not None and reply[0] == STATUSED:
        return {**json.loads(reply[1][0]), RELAYED: True}
    if reply is not None and reply[0] == UNANSWERED:
        return silent_status(record) if reply[1][0] == "silent" else None
    return {"state": UNREACHABLE, "address": f"{record.host}:{record.port}"}


def _without_doubt(
    known: Mapping[str, dict[str, Any] | None], nodes: Collection[str]
) -> Mapping[str, dict[str, Any] | None]:
    """Take each UNREACHABLE member for down, unless other members' reports speak against that."""
    reports = [one["suspected"] for one in known.values() if one and "suspected" in one]
    doubted = {name for name, one in known.items() if one and one.get("state") == UNREACHABLE}
    heard = doubted.intersection(nodes).difference(*reports) if reports else set()
    down = doubted.intersection(nodes) - heard if heard else doubted  # nobody watches coordinators
    return {name: None if name in down else answer for name, answer in known.items()}


def members_in(view: View) -> list[MemberRecord]:
    return [*view.nodes().values(), *serving(view)]


def status_from(
    placement: Placement, known: Mapping[str, dict[str, Any] | None]
) -> tuple[Status, Metrics]:
    """Build (cluster status, metrics by member name) from `known`, each member's status reply."""
    config, settings = placement.config, placement.config.settings
    known = _without_doubt(known, [member.name for member in placement.ring.members])
    metrics = {name: answer.get("metrics", {}) for name, answer in known.items() if answer}
    answers = [answer for answer in known.values() if answer]
    suspecting = Counter(name for answer in answers for name in answer.get("suspected", {}))
    nodes = [
        _node_status(member, known.get(member.name), suspecting[member.name])
        for member in sorted(placement.ring.members, key=by_name)
    ]
    coordinators = []
    for record in serving(placement.view):
        answer = known.get(record.name) or {"state": "down"}
        one = {"name": record.name, "address": f"{record.host}:{record.port}", **answer}
        one.setdefault("machine", record.machine)
        one.pop("metrics", None)
        one.pop(RELAYED, None)
        one.pop("following", None)
        one.pop("shutdowns", None)
        coordinators.append({**one, **_fast_path(answer), "state": answer.get("state", "up")})
    status = Status(
        config.name,
        config.cluster_id.hex(),
        settings.n,
        settings.r,
        settings.w,
        settings.partitions,
        settings.durability,
        nodes,
        coordinators,
        *_encryption([answer for answer in answers if "role" in answer]),
        redis_status(coordinators),
        {place: len(some) for place, some in crowding(placement.ring)._asdict().items() if some},
        autoscaling_status(answers),
        settings.times.grace_s,
        len(placement.under_way),
        absence_of(placement, [x.name for x in nodes if not x.pid and x.state != UNREACHABLE]),
        sorted(name for name, answer in known.items() if answer and answer.get(RELAYED)),
    )
    return status, metrics


def _encryption(answers: Sequence[dict[str, Any]]) -> tuple[bool, int | None]:
    connections = [answer.get("tls", {}) for answer in answers]
    expiries = [one["expires"] for one in connections if "expires" in one]
    return bool(connections) and all(connections), min(expiries, default=None)


def _node_status(member: Member, own: dict[str, Any] | None, suspecting: int) -> NodeStatus:
    name, zone, machine = member.name, member.zone, member.machine
    if own is None:
        return NodeStatus(name, "down", zone, machine=machine)
    state = own.get("state", "up")
    memory = own.get("memory", {}) | split_of(own)
    own = own | {"memory": memory, "log_failed": state == "read-only"}
    if state == "up":
        lacking = SHORTAGE_STATES.get(own.get("lacks", ""), state)
        state = f"suspected by {suspecting}" if suspecting else lacking
    fields = NodeStatus.__dataclass_fields__.keys() - {"name", "state", "zone", "machine"}
    reported = {field: own[field] for field in fields if field in own}
    return NodeStatus(name, state, zone, machine=machine, **reported | _fast_path(own))


def _fast_path(answer: dict[str, Any]) -> dict[str, Any]:
    """Return {"fast_path": whether the member uses the C extension}, or {} if it does not say."""
    return {"fast_path": answer["lane"] == "native"} if "lane" in answer else {}


async def _ask(
    record: MemberRecord,
    credentials: Credentials,
    request: Sequence[str] = (),
    on_outcome: Callable[[WireError | None], None] = ignore,
) -> dict[str, Any] | None:
    began = runtime.monotonic()
    try:
        connection = await connect_to(record, credentials, Options(connect_s=REQUEST_S))
    except WireError as error:
        on_outcome(error)
        if isinstance(error, RefusedError) and error.code is RefusalCode.CERTIFICATE:
            return {"state": "down", "tls": {"problem": str(error)}}
        if isinstance(error, RefusedError) and AT_LIMIT in error.sentence:
            why = error.sentence[error.sentence.index(AT_LIMIT) :]
            return {"state": "down", "advice": [f"{record.name}: {why}"]}
        is_late = runtime.monotonic() - began > 0.9 * REQUEST_S
        return silent_status(record) if is_late and await is_listening(record) else None
    on_outcome(None)
    try:
        kind, fields = await connection.request(STATUS, request, REQUEST_S)
        return dict(json.loads(fields[0])) if kind == STATUSED else None
    except CallError as error:  # a dead process drops the connection, a hung one does not
        return None if error.failure is Failure.LOST else silent_status(record)
    finally:
        connection.close()


async def connect_to(
    record: MemberRecord, credentials: Credentials, options: Options
) -> Connection:
    """Connect to a member. Fails if it is a node, and another member has taken its address."""
    node = record.member if record.role == NODE_ROLE else None  # a coordinator's id is not stable
    return await connect(record.host, record.port, credentials, options=options, server_id=node)


def silent_status(record: MemberRecord) -> dict[str, Any]:
    """Return the status for a member that accepts connections but does not reply."""
    return {"state": "silent", "address": f"{record.host}:{record.port}"}


async def is_listening(record: MemberRecord) -> bool:
    """Return whether a process, even a suspended one, is listening at a member's address."""
    try:
        async with asyncio.timeout(PROBE_S):
            _, writer = await asyncio.open_connection(record.host, record.port)
    except TimeoutError:
        return is_local(record.host)
    except OSError:
        return False
    writer.close()
    return True


def is_local(host: str) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as one:
        one.bind((host, 0))
        return True
    return False
