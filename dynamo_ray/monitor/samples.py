"""Defines a *sample*: the status and metrics of all members of a cluster, from one poll.

Metrics are reported by the members (core/metrics/families.py) or derived from their status. They
are stored as {member name, or "" for the cluster: {metric name: rows of (*label values, value)}}.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from dynamo_ray.admin.status import Metrics, Status, fields_of
from dynamo_ray.core.metrics.families import COUNTER, FAMILIES, GAUGE, HISTOGRAM, Family, Rows
from dynamo_ray.core.metrics.histogram import BOUNDS
from dynamo_ray.monitor.advice import machine_of, tombstones_wait

CLUSTER = ""  # the member name for cluster-wide metrics
Owners = tuple[tuple[str, ...], ...]


@dataclass(frozen=True)
class Sample:
    """The status and metrics of all members of a cluster, collected in one poll."""

    at: float  # Unix time of the poll
    took_s: float
    status: Status
    owners: Owners  # owner names per partition; the object is reused while they are unchanged
    metrics: Metrics

    @cached_property
    def states(self) -> dict[str, str]:
        nodes = {node.name: node.state for node in self.status.nodes}
        return nodes | {one["name"]: one["state"] for one in self.status.coordinators}

    @cached_property
    def roles(self) -> dict[str, str]:
        nodes = {node.name: "node" for node in self.status.nodes}
        return nodes | {one["name"]: "coordinator" for one in self.status.coordinators}

    @cached_property
    def copies_up(self) -> dict[int, int]:
        """Return {n: number of partitions that have n replicas able to serve reads}."""
        up = {node.name for node in self.status.nodes if node.answers_reads}
        counts: Counter[int] = Counter()
        for owners, partitions in Counter(self.owners).items():  # many have the same owners
            counts[len(up.intersection(owners))] += partitions
        return dict(sorted(counts.items()))

    def numbers(self) -> Metrics:
        """Return {member: metrics}. The only metric of a down member is `dynamo_member_up`."""
        found: Metrics = {CLUSTER: dict(_computed(_OF_CLUSTER, self))}
        for name, state in self.states.items():
            found[name] = {_MEMBER_UP.name: [[int(state in UP)]]}
        for slow in self.status.slow_members:
            found[slow.member][_MEMBER_SLOW.name] = [[slow.cause, 1]]
        for node in self.status.nodes:
            if node.pid:
                fields = fields_of(node)
                found[node.name] |= dict(_computed({**_OF_MEMBERS, **_OF_NODES}, fields))
        for one in self.status.coordinators:
            found[one["name"]] |= dict(_computed({**_OF_MEMBERS, **_OF_COORDINATORS}, one))
        for name, families in self.metrics.items():
            if name in found:
                found[name] |= {f: rows for f, rows in families.items() if _is_known(f, rows)}
        return found


# States in which a member responds, is not suspected, and serves its data.
UP = frozenset({"up", "full", "read-only"})

# Metrics derived from the status: family -> function that returns a number, rows, or None.
_Getters = dict[Family, Callable[[Any], Any]]


def _plain(name: str, about: str, path: str) -> _Getters:
    kind = COUNTER if name.endswith("_total") else GAUGE

    def of(status: Any) -> Any:
        for part in path.split("."):
            status = (status or {}).get(part)
        return status

    return {Family(name, kind, about): of}


def _clock_offset(member: dict[str, Any]) -> Rows | None:
    offset_s = member.get("clock_offset_s")
    return None if offset_s is None else [[machine_of(member), offset_s]]


_OF_NODES: _Getters = {
    **_plain("dynamo_keys", "Keys stored, including tombstones and hinted copies", "keys"),
    **_plain("dynamo_live_keys", "Keys that are neither deleted nor expired", "live_keys"),
    **_plain("dynamo_data_bytes", "Bytes of keys and values stored", "bytes"),
    **_plain("dynamo_log_bytes", "Bytes of log that a restart would replay", "log_bytes"),
    Family(
        "dynamo_hints", GAUGE, "Copies awaiting delivery to their owner", ("owner",)
    ): lambda node: [[owner, count] for owner, count in sorted(node["hints"].items())],
    **_plain("dynamo_owned_partitions", "Partitions owned", "owned"),
    **_plain(
        "dynamo_doubted_partitions",
        "Owned partitions that may be incomplete; the node does not count towards R for them",
        "doubted",
    ),
    **_plain(
        "dynamo_behind_partitions", "Partitions yet to be compared for missed writes", "behind"
    ),
    Family(
        "dynamo_recovery_done_ratio",
        GAUGE,
        "Share of a recovery or transfer that is done",
        ("work",),
    ): lambda node: [
        [work, round(1 - one["left"] / one["total"], 4)] for work, one in node["progress"].items()
    ],
    Family(
        "dynamo_recovery_left_seconds",
        GAUGE,
        "Estimated time until a recovery or transfer ends",
        ("work",),
    ): lambda node: [
        [work, one["left_s"]] for work, one in node["progress"].items() if one["left_s"] is not None
    ],
    **_plain(
        "dynamo_moves_left",
        "Copies of partitions still to be moved to other nodes",
        "handover.left",
    ),
    **_plain("dynamo_moves_total", "Copies of partitions moved to other nodes", "handover.given"),
    **_plain("dynamo_moved_bytes_total", "Bytes sent to move partitions", "handover.bytes"),
    **_plain(
        "dynamo_repair_age_seconds",
        "Longest time since one of the node's partitions was compared with another owner",
        "repair.round_s",
    ),
    **_plain("dynamo_repair_comparisons_total", "Partitions compared", "repair.comparisons"),
    Family(
        "dynamo_repair_keys_total",
        COUNTER,
        "Keys sent or received because anti-entropy found a difference",
        ("direction",),
    ): lambda node: [
        [direction, node["repair"].get(f"keys_{direction}", 0)]
        for direction in ("received", "sent")
    ],
    Family(
        "dynamo_longest_hold_seconds",
        GAUGE,
        "Longest event loop stall since the node started",
    ): lambda node: node["longest_hold_ms"] / 1000,
    **_plain(
        "dynamo_memory_used_bytes", "Memory that counts towards the node's limit", "memory.used"
    ),
    Family(
        "dynamo_memory_bound_bytes", GAUGE, "Memory limit, above which the node refuses new data"
    ): lambda node: node["memory"].get("bound") or None,
    Family(
        "dynamo_memory_left_seconds", GAUGE, "Estimated time until the limit, while memory grows"
    ): lambda node: node["memory"].get("lasts_s"),
    **_plain("dynamo_memory_live_bytes", "Memory of keys that have a value", "memory.live"),
    **_plain("dynamo_memory_dead_bytes", "Memory of deleted and expired keys", "memory.dead"),
    **_plain(
        "dynamo_removed_keys_total", "Deleted and expired ordinary keys removed", "garbage.removed"
    ),
    **_plain(
        "dynamo_keys_kept_for_backups",
        "Dead keys that wait for times.grace_s, because a backup may contain them",
        "garbage.kept_for_backups",
    ),
    **_plain("dynamo_disk_free_bytes", "Free space on the data disk", "disk.free"),
    **_plain("dynamo_disk_total_bytes", "Size of the data disk", "disk.total"),
    **_plain(
        "dynamo_disk_reserve_bytes",
        "Free disk space below which the node refuses new data",
        "disk.reserve",
    ),
    **_plain(
        "dynamo_unsynced_age_seconds",
        "Age of the oldest acknowledged write that is not fsynced, or 0",
        "unsynced_s",
    ),
    **_plain("dynamo_sync_interval_seconds", "The setting times.sync_s", "sync_s"),
    Family(
        "dynamo_files_lost",
        GAUGE,
        "1 if a restart would lose data, because files were deleted, moved or replaced, else 0",
    ): lambda node: int(bool(node["lost_files"])),
    Family(
        "dynamo_snapshots_failing",
        GAUGE,
        "1 while the snapshots of a log keep failing, else 0",
        ("log",),
    ): lambda node: [
        [log, int(kind in node["failing_writes"])]
        for log, kind in (("data", "snapshot"), ("exact", "exact_snapshot"))
    ],
    Family(
        "dynamo_disk_writes_failing",
        GAUGE,
        "1 while another kind of write to the data directory keeps failing, else absent",
        ("kind",),
    ): lambda node: [[kind, 1] for kind in node["failing_writes"] if "snapshot" not in kind],
    **_plain("dynamo_exact_keys", "Exact keys stored, including tombstones", "exact.keys"),
    **_plain("dynamo_live_exact_keys", "Exact keys that have a value", "exact.live_keys"),
    **_plain(
        "dynamo_exact_partitions_without_votes",
        "Partitions for which the node cannot vote on exact keys yet",
        "exact.without_votes",
    ),
    **_plain(
        "dynamo_exact_unhealed_partitions",
        "Partitions in which an owner may lack exact writes",
        "exact.unhealed",
    ),
    **_plain("dynamo_exact_healed_keys_total", "Exact keys healed", "exact.healed"),
}
_OF_COORDINATORS: _Getters = {
    **_plain("dynamo_in_flight", "Client requests in progress", "in_flight"),
    **_plain(
        "dynamo_late_replies_total",
        "Replies from nodes that arrived after the request had finished",
        "late_replies",
    ),
}
_OF_MEMBERS: _Getters = {
    **_plain(
        "dynamo_certificate_expiry_timestamp_seconds",
        "Expiry of the member's certificate, in seconds since 1970",
        "tls.expires",
    ),
    Family(
        "dynamo_clock_offset_seconds",
        GAUGE,
        "The machine's clock minus the cluster's time; 0 within half a second",
        ("machine",),
    ): _clock_offset,
}
_OF_CLUSTER: _Getters = {
    Family(
        "dynamo_cluster_info", GAUGE, "Always 1. The id tells clusters of one name apart", ("id",)
    ): lambda sample: [[sample.status.cluster_id, 1]],
    Family(
        "dynamo_healthy",
        GAUGE,
        "1 if `status` says HEALTHY, so that a node may be taken down, else 0",
    ): lambda sample: int(sample.status.healthy),
    Family(
        "dynamo_partitions", GAUGE, "Partitions by how many of their owners are up", ("copies_up",)
    ): lambda sample: [[str(up), sample.copies_up.get(up, 0)] for up in range(sample.status.n + 1)],
    Family(
        "dynamo_partitions_without_quorum",
        GAUGE,
        "Partitions with fewer than R owners up: reads may miss writes, or fail",
    ): lambda sample: sum(
        partitions for up, partitions in sample.copies_up.items() if up < sample.status.r
    ),
    Family(
        "dynamo_tombstones_waiting",
        GAUGE,
        "1 while tombstones wait for nodes that are down, else absent. The command ends the wait",
        ("nodes", "command"),
    ): lambda sample: (
        [[", ".join(sample.status.absent.nodes), sample.status.absent.command, 1]]
        if tombstones_wait(sample.status)
        else None
    ),
    Family(
        "dynamo_redis_listeners", GAUGE, "Machines that listen on the Redis port, if it is on"
    ): lambda sample: len(sample.status.redis.urls) if sample.status.redis.port else None,
    Family(
        "dynamo_redis_problems",
        GAUGE,
        "Problems of the Redis port, such as a machine on which no coordinator can listen",
    ): lambda sample: len(sample.status.redis.problems) if sample.status.redis.port else None,
    Family(
        "dynamo_collection_seconds", GAUGE, "Duration of the last collection from all members"
    ): lambda sample: round(sample.took_s, 6),
}
_MEMBER_UP = Family(
    "dynamo_member_up", GAUGE, "1 if the member answers and no other member suspects it, else 0"
)
_MEMBER_SLOW = Family(
    "dynamo_member_slow",
    GAUGE,
    "1 while `status` names the member as slow, else absent",
    ("cause",),
)
KNOWN_FAMILIES = {
    family.name: family
    for family in (
        *_OF_CLUSTER,
        _MEMBER_UP,
        _MEMBER_SLOW,
        *_OF_MEMBERS,
        *_OF_NODES,
        *_OF_COORDINATORS,
    )
} | FAMILIES


def _computed(families: _Getters, one: Any) -> Iterator[tuple[str, Rows]]:
    for family, of in families.items():
        if (number := of(one)) is not None:
            yield family.name, number if isinstance(number, list) else [[number]]


def _is_known(name: str, rows: Rows) -> bool:
    family = KNOWN_FAMILIES.get(name)
    if family is None or any(len(row) != len(family.labels) + 1 for row in rows):
        return False
    if family.kind == HISTOGRAM:
        return all(isinstance(row[-1], list) and len(row[-1]) <= len(BOUNDS) + 2 for row in rows)
    return all(isinstance(row[-1], int | float) for row in rows)
