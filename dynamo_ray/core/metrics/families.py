"""Every exported metric: its name, kind, labels and description.

A member returns its numbers in the reply to STATUS, under `metrics`:

    {name: [[label, ..., number], ...]}      a histogram's number is `Histogram.to_row()`

Counters restart at 0 with each process. The collector adds the labels `cluster` and `member`, and
ignores metrics that it does not know, because a newer member may export more than an older one.
"""

from typing import Any, NamedTuple

COUNTER, GAUGE, HISTOGRAM = "counter", "gauge", "histogram"
Rows = list[list[Any]]


class Family(NamedTuple):
    name: str
    kind: str
    about: str
    labels: tuple[str, ...] = ()


_OF_COORDINATORS = (
    Family(
        "dynamo_operations_total",
        COUNTER,
        "Answers to clients, counted per key or page of keys. Outcomes: ok, degraded (fewer than R "
        "or W owners replied), conflict (an exact key's condition was not met), invalid (bad "
        "request), refused (overload, no free space, or the coordinator is stopping), failed "
        "(nothing was applied), unknown (a write may have been applied)",
        ("op", "outcome"),
    ),
    Family(
        "dynamo_fast_path_operations_total",
        COUNTER,
        "Those of the answers to clients that the fast path gave, counted per key",
        ("op",),
    ),
    Family(
        "dynamo_request_seconds",
        HISTOGRAM,
        "Latency of client requests at the coordinator, for one or many keys",
        ("op",),
    ),
    Family(
        "dynamo_read_repairs_total", COUNTER, "Outdated copies that were updated by read repair"
    ),
    Family("dynamo_first_seen_index_bytes", GAUGE, "Size of the cached indexes of first_seen"),
    Family(
        "dynamo_speculative_mints_total",
        COUNTER,
        "Puts and exact writes that were also sent to a second owner because the first was late",
    ),
    Family(
        "dynamo_watched_keys",
        GAUGE,
        "Exact keys for whose change clients wait, counted once per client process and key",
    ),
    Family("dynamo_redis_connections", GAUGE, "Open connections of Redis clients"),
    Family("dynamo_redis_commands_total", COUNTER, "Redis commands, by name", ("command",)),
    Family(
        "dynamo_redis_errors_total",
        COUNTER,
        "Error replies to Redis clients, by their first word",
        ("code",),
    ),
    Family(
        "dynamo_redis_disconnects_total",
        COUNTER,
        "Connections of Redis clients that the server closed. Reasons: too_many, no_password, "
        "protocol_error, slow_reader, memory, tls",
        ("reason",),
    ),
)
_OF_NODES = (
    Family(
        "dynamo_node_request_seconds",
        HISTOGRAM,
        "Latency of requests at a storage node. Kinds: mint and merge (puts), fetch (gets, also "
        "of exact keys), range (key listings), operate and vote (consensus on exact keys), "
        "delivery (copies that must be fsynced), upkeep (all others)",
        ("kind",),
    ),
    Family(
        "dynamo_node_fast_path_requests_total",
        COUNTER,
        "Requests that a storage node served on the fast path. Kinds: mint, merge, fetch,"
        " operate, vote",
        ("kind",),
    ),
    Family(
        "dynamo_node_refused_total",
        COUNTER,
        "Requests that a storage node refused, by reason",
        ("reason",),
    ),
    Family(
        "dynamo_fsync_seconds",
        HISTOGRAM,
        "Duration of an fsync, by log (ordinary keys, or votes on exact keys)",
        ("log",),
    ),
    Family(
        "dynamo_hinted_copies_total",
        COUNTER,
        "Hinted copies that were stored for unreachable owners, or delivered to them, by event",
        ("event",),
    ),
    Family(
        "dynamo_recognised_puts_total",
        COUNTER,
        "Retries of puts that had already been applied, and were not applied again",
    ),
)
_OF_ALL = (
    Family(
        "dynamo_build_info",
        GAUGE,
        "Always 1. The labels show software versions, and whether the fast path is used (lane is "
        "native) or not (lane is Python)",
        ("version", "python", "ray", "lane"),
    ),
    Family("dynamo_loop_busy_seconds_total", COUNTER, "Time that the member's event loop was busy"),
    Family(
        "dynamo_loop_starved_seconds_total",
        COUNTER,
        "Time that the member's event loop was ready to run but waited for a CPU",
    ),
    Family("process_cpu_seconds_total", COUNTER, "CPU time of the member's process, all threads"),
    Family("process_resident_memory_bytes", GAUGE, "Resident memory of the member's process"),
    Family("process_open_fds", GAUGE, "Open files and connections of the member's process"),
    Family("process_start_time_seconds", GAUGE, "Start time of the process, in Unix seconds"),
)

FAMILIES = {family.name: family for family in (*_OF_COORDINATORS, *_OF_NODES, *_OF_ALL)}
