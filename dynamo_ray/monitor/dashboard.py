"""Generates the Grafana dashboard, which shows one cluster on one page, with problems first."""

from dataclasses import dataclass
from typing import Any

WIDTH = 24  # width of a Grafana page, in grid units
SELECTOR = 'cluster="$cluster",namespace=~"$namespace",instance=~"$instance"'
ALL = {"includeAll": True, "allValue": ".*", "current": {"text": "All", "value": "$__all"}}
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
FAILED = 'outcome=~"failed|unknown"'
NONE = f"0 * sum(dynamo_member_up{{{SELECTOR}}})"  # default of 0, as long as metrics arrive


@dataclass(frozen=True, slots=True)
class Panel:
    """A panel of the Grafana dashboard. `queries` maps each legend label to a PromQL query."""

    title: str
    queries: dict[str, str]
    unit: str = "short"
    about: str = ""
    kind: str = "timeseries"
    red_from: float | None = None  # threshold at which a "stat" panel turns red


def _number(title: str, query: str, red_from: float, about: str, unit: str = "short") -> Panel:
    return Panel(title, {"": query}, unit, about, "stat", red_from)


def _gauge(name: str, legend: str = "{{member}}") -> dict[str, str]:
    return {legend: f"{name}{{{SELECTOR}}}"}


def _rate(name: str, by: str, more: str = "") -> str:
    inside = f"{SELECTOR},{more}" if more else SELECTOR
    return f"sum by ({by}) (rate({name}{{{inside}}}[$__rate_interval]))"


def _quantile(share: float, name: str, by: str) -> str:
    return f"histogram_quantile({share}, {_rate(f'{name}_bucket', f'le, {by}')})"


_HEALTH = (
    _number(
        "Members down",
        f"sum(1 - dynamo_member_up{{{SELECTOR}}})",
        1,
        "A killed member restarts within seconds.",
    ),
    _number(
        "Partitions without quorum",
        f"dynamo_partitions_without_quorum{{{SELECTOR}}}",
        1,
        "Fewer than R of their owners are up, so reads may fail or miss writes.",
    ),
    _number(
        "Failed operations",
        f"sum(rate(dynamo_operations_total{{{SELECTOR},{FAILED}}}[$__rate_interval]))"
        f" / (sum(rate(dynamo_operations_total{{{SELECTOR}}}[$__rate_interval])) > 0) or {NONE}",
        0.001,
        "The share of operations that failed or have an unknown outcome.",
        "percentunit",
    ),
    _number(
        "Pending hints",
        f"sum(dynamo_hints{{{SELECTOR}}}) or {NONE}",
        1_000_000,
        "Copies on stand-ins. They are delivered automatically when their owner is back.",
    ),
)
_CLIENTS = (
    Panel("Operations", {"{{op}}": _rate("dynamo_operations_total", "op")}, "ops"),
    Panel(
        "Unsuccessful operations",
        {"{{op}} {{outcome}}": _rate("dynamo_operations_total", "op, outcome", 'outcome!="ok"')},
        "ops",
        "Clients retry refused operations. The application causes conflict and invalid ones.",
    ),
    Panel(
        "Request latency (p50 and p99)",
        {
            "{{op}} p50": _quantile(0.5, "dynamo_request_seconds", "op"),
            "{{op}} p99": _quantile(0.99, "dynamo_request_seconds", "op"),
        },
        "s",
        "Measured at the coordinator, so it excludes the network to the client.",
    ),
    Panel(
        "Request latency by storage node (p99)",
        {"{{member}} p99": _quantile(0.99, "dynamo_node_request_seconds", "member")},
        "s",
        "If one node is far above the others, that node or its disk is slow.",
    ),
    Panel(
        "Share of operations on the fast path",
        {
            "{{op}}": f"{_rate('dynamo_fast_path_operations_total', 'op')}"
            f" / ({_rate('dynamo_operations_total', 'op')} > 0)"
        },
        "percentunit",
        "The other operations run in Python, and take several times as much CPU time.",
    ),
    Panel(
        "Requests on the fast path of storage nodes",
        {"{{kind}}": _rate("dynamo_node_fast_path_requests_total", "kind")},
        "ops",
        "A put is one mint and a merge for each further copy. A get is one fetch for each owner.",
    ),
)
_COPIES = (
    Panel(
        "Members",
        _gauge("dynamo_member_up"),
        about="A member is up if it responds and no other member suspects it.",
        kind="state-timeline",
    ),
    Panel(
        "Partitions by how many of their owners are up",
        _gauge("dynamo_partitions", "{{copies_up}} up"),
    ),
    Panel("Pending hints by owner", {"{{owner}}": f"sum by (owner) (dynamo_hints{{{SELECTOR}}})"}),
    Panel(
        "Partitions left to copy",
        {
            "moves to other nodes": f"sum(dynamo_moves_left{{{SELECTOR}}})",
            "doubted (may be incomplete)": f"sum(dynamo_doubted_partitions{{{SELECTOR}}})",
            "behind (may lack writes)": f"sum(dynamo_behind_partitions{{{SELECTOR}}})",
        },
        about="These counts return to 0 without intervention.",
    ),
    Panel("Age of the oldest replica comparison", _gauge("dynamo_repair_age_seconds"), "s"),
)
_BUSY, _STARVED = (
    _rate(f"dynamo_loop_{state}_seconds_total", "member") for state in ("busy", "starved")
)
_MEMBERS = (
    Panel(
        "Event loop utilisation",
        {"{{member}}": f"{_BUSY} - {_STARVED}"},
        "percentunit",
        "A member near 100 % is saturated: add nodes or coordinators.",
    ),
    Panel(
        "Waiting for a processor",
        {"{{member}}": _STARVED},
        "percentunit",
        "High values mean that the machine is short of CPU, not that the member is overloaded.",
    ),
    Panel("Fsync (p99)", {"{{member}}": _quantile(0.99, "dynamo_fsync_seconds", "member")}, "s"),
    Panel(
        "Memory used, as a share of the limit",
        {
            "{{member}}": f"dynamo_memory_used_bytes{{{SELECTOR}}}"
            f" / dynamo_memory_bound_bytes{{{SELECTOR}}}"
        },
        "percentunit",
    ),
    Panel("Memory of live keys", _gauge("dynamo_memory_live_bytes"), "decbytes"),
    Panel("Memory of deleted and expired keys", _gauge("dynamo_memory_dead_bytes"), "decbytes"),
    Panel("Free disk", _gauge("dynamo_disk_free_bytes"), "decbytes"),
    Panel(
        "Hints stored and delivered",
        {"{{event}}": _rate("dynamo_hinted_copies_total", "event")},
        "ops",
    ),
    Panel(
        "Refused by storage nodes",
        {"{{reason}}": _rate("dynamo_node_refused_total", "reason")},
        "ops",
        "Coordinators retry a refused request at another node.",
    ),
    Panel("Keys", _gauge("dynamo_live_keys")),
    Panel("Data", _gauge("dynamo_data_bytes"), "decbytes"),
)
_REDIS = (
    Panel(
        "Redis commands", {"{{command}}": _rate("dynamo_redis_commands_total", "command")}, "ops"
    ),
    Panel(
        "Redis connections",
        _gauge("dynamo_redis_connections"),
        about="One coordinator per machine listens; the others stand by.",
    ),
    Panel(
        "Redis errors and disconnects",
        {
            "error {{code}}": _rate("dynamo_redis_errors_total", "code"),
            "disconnect: {{reason}}": _rate("dynamo_redis_disconnects_total", "reason"),
        },
        "ops",
        "Error replies, and connections that a coordinator refused or closed.",
    ),
)
# Row title -> (panels, panels per line, panel height).
ROWS: dict[str, tuple[tuple[Panel, ...], int, int]] = {
    "Health": (_HEALTH, 4, 4),
    "Client requests": (_CLIENTS, 2, 8),
    "Replication": (_COPIES, 2, 8),
    "Members": (_MEMBERS, 3, 8),
    "Redis port": (_REDIS, 3, 8),
}


def dashboard() -> dict[str, Any]:
    panels: list[dict[str, Any]] = []
    top = 0
    for title, (described, per_line, height) in ROWS.items():
        place = {"h": 1, "w": WIDTH, "x": 0, "y": top}
        row = {"type": "row", "title": title, "collapsed": False, "panels": []}
        panels.append({**row, "gridPos": place})
        top += 1
        for at, panel in enumerate(described):
            width = WIDTH // per_line
            line, column = divmod(at, per_line)
            place = {"h": height, "w": width, "x": column * width, "y": top + line * height}
            panels.append({**_panel_json(panel), "gridPos": place})
        top += -(-len(described) // per_line) * height
    return {
        "uid": "dynamo-ray",
        "title": "dynamo-ray",
        "tags": ["dynamo-ray"],
        "schemaVersion": 39,
        "editable": True,
        "graphTooltip": 1,  # share the crosshair between all panels
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": _variables()},
        "annotations": {"list": [_down_annotation()]},
        "panels": [{"id": number, **panel} for number, panel in enumerate(panels, 1)],
    }


def _panel_json(panel: Panel) -> dict[str, Any]:
    defaults: dict[str, Any] = {"unit": panel.unit, "min": 0}
    options: dict[str, Any] = {}
    if panel.kind == "timeseries":
        defaults["custom"] = {"fillOpacity": 8, "showPoints": "never"}
        options = {"tooltip": {"mode": "multi", "sort": "desc"}}
    elif panel.kind == "stat":
        steps = [{"color": "green", "value": None}, {"color": "red", "value": panel.red_from}]
        nothing = {"match": "null+nan", "result": {"text": "no data", "color": "orange"}}
        defaults |= {"thresholds": {"mode": "absolute", "steps": steps}}
        defaults["mappings"] = [{"type": "special", "options": nothing}]
        options = {"colorMode": "background", "reduceOptions": {"calcs": ["lastNotNull"]}}
    else:
        labels = {"0": {"text": "down", "color": "red"}, "1": {"text": "up", "color": "green"}}
        defaults["mappings"] = [{"type": "value", "options": labels}]
        options = {"showValue": "never", "mergeValues": True}
    return {
        "type": panel.kind,
        "title": panel.title,
        "description": panel.about,
        "datasource": SOURCE,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": options,
        "targets": [
            {
                "refId": chr(ord("A") + at),
                "expr": query,
                "legendFormat": legend,
                "datasource": SOURCE,
                # A range query would keep showing the last value after the metrics stop.
                "instant": panel.kind == "stat",
                "range": panel.kind != "stat",
            }
            for at, (legend, query) in enumerate(panel.queries.items())
        ],
    }


def _variables() -> list[dict[str, Any]]:
    return [
        {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
        _choice("cluster", "Cluster", ""),
        # These tell clusters of one name apart. Only "All" also selects series without the label.
        _choice("namespace", "Namespace", '{cluster="$cluster"}') | ALL,
        _choice("instance", "Exporter", '{cluster="$cluster",namespace=~"$namespace"}') | ALL,
    ]


def _choice(label: str, title: str, among: str) -> dict[str, Any]:
    query = f"label_values(dynamo_member_up{among}, {label})"
    return {
        "name": label,
        "label": title,
        "type": "query",
        "datasource": SOURCE,
        "query": {"query": query, "refId": label},
        "definition": query,
        "refresh": 2,  # refresh when the time range changes
        "sort": 1,
    }


def _down_annotation() -> dict[str, Any]:
    down = f"dynamo_member_up{{{SELECTOR}}} == bool 0"  # Grafana annotates values above 0
    return {
        "name": "A member is down",
        "enable": True,
        "iconColor": "red",
        "datasource": SOURCE,
        "target": {"refId": "Anno", "expr": down, "interval": "10s"},
        "expr": down,  # Grafana 10 reads it here
        "step": "10s",
        "titleFormat": "{{member}} is down",
    }
