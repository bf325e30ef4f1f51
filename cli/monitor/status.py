"""The `status` command, which shows a cluster's health with one line per node."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from dynamo_ray.errors import BadRequestError
from dynamo_ray.profiles.files import load_profile

from .. import render
from ..add_ons import redis_port
from ..connect import ClusterAccess, connected
from ..exits import Exit
from ..options import JSON, Target, option
from .status_warnings import have_exact, is_any_encrypted, warnings_of, why_down

if TYPE_CHECKING:
    from dynamo_ray.admin.status import NodeStatus, Status

HEAD_S = 0.5
HEADLESS = (
    "Ray's head at {0} does not answer: the cluster goes on, but members that end are not"
    " started again; when a break is possible, run `dynamo-ray stop {1}`, then"
    " `dynamo-ray start {1}`; if the head only has a new address, set RAY_ADDRESS to it"
)


async def status(
    target: Target,
    watch: float | None = option(
        "Refresh at this interval until interrupted.", metavar="SECONDS", min=0.1
    ),
    as_json: bool = JSON,
) -> None:
    """Show the cluster's health, with one line per node.

    Exits with code 9 unless a node may be taken down: all members are up, every owner has all
    writes and votes, and no partition is moving.
    """
    while True:
        # Reconnect each time, because an old view would show a restarted node as down.
        async with connected(target, members_only=True) as connection:
            known, copies = await _fetch_status(connection)
        headless = await _lost_head(known)
        if watch and sys.stdout.isatty() and not as_json:
            print(render.CLEAR_SCREEN, end="")
        if as_json:
            problem_of = {node.name: why for node in known.nodes if (why := why_down(known, node))}
            shown = {**known.to_dict(), "partitions_by_copies_up": copies, "trouble": problem_of}
            shown["ray_head_lost"] = headless
            render.show_json(shown, pretty=watch is None)
        else:
            _show_status(known, copies)
            if headless:
                render.warn(HEADLESS.format(headless, known.name))
        if watch is None:
            break
        sys.stdout.flush()
        await asyncio.sleep(watch)
    if not known.healthy:
        raise SystemExit(Exit.DEGRADED)


async def _fetch_status(connection: ClusterAccess) -> tuple[Status, dict[int, int]]:
    known = await connection.status()
    placed = connection.client.session.placement().ring
    names = {member.node: member.name for member in placed.members}
    up = {node.name for node in known.nodes if node.answers_reads}
    copies = Counter(
        sum(names[owner] in up for owner in placed.owners(partition))
        for partition in range(placed.partitions)
    )
    return known, dict(sorted(copies.items()))


async def _lost_head(known: Status) -> str:
    """Return the address of Ray's head node if connecting to it fails, else an empty string."""
    from dynamo_ray.cluster.finding import in_ray

    try:
        profile = load_profile(known.name)
    except BadRequestError:
        return ""
    host, _, port = (profile.ray_address if profile else "").rpartition(":")
    if profile is None or profile.cluster_id != known.cluster_id or not (host and port.isdigit()):
        return ""
    host = host.strip("[]").removeprefix("::ffff:")
    try:
        async with asyncio.timeout(HEAD_S):
            _, writer = await asyncio.open_connection(host, int(port))
    except TimeoutError:  # inconclusive: the head may be slow or behind a firewall
        return ""
    except OSError:
        moved = (await asyncio.to_thread(in_ray.search, profile)).profile
        return "" if moved else profile.ray_address
    writer.close()
    return ""


def _show_status(known: Status, copies: dict[int, int]) -> None:
    from dynamo_ray.core.membership.machines import one_machine_notice

    render.show_parts(
        (known.name, "bold"),
        (f"   N={known.n} R={known.r} W={known.w}   {known.partitions} partitions", ""),
        (f"   {known.durability}{_encrypted(known)}   ", ""),
        ("HEALTHY", "green") if known.healthy else ("DEGRADED", "red"),
    )
    head, *lines = _table(known.nodes)
    render.show(head, "dim")
    for node, line in zip(known.nodes, lines, strict=True):
        render.show(line, "" if node.state == "up" else "yellow" if node.pid else "red")
    for one in known.coordinators:
        render.show(f"{one['name']}  {one['state']}  {one['address']}", "dim")
    if known.relayed:
        names = ", ".join(known.relayed)
        render.show(f"{names} cannot be reached from here, so a coordinator has asked", "dim")
    if known.redis.port:
        render.show(f"Redis  {redis_port.summary(known.redis)}")
    if notice := one_machine_notice(known.n, (node.machine for node in known.nodes)):
        render.show(notice, "dim")
    if after_s := known.following.replace_after_s:
        limit = f" up to {most}" if (most := known.following.max_machines) else ""
        render.show(
            f"follows Ray's machines{limit}, and replaces one that is gone for {after_s:g} s"
        )
    for at, text in known.following.done:
        render.show(f"  {time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(at))}  {text}", "dim")
    for remark in warnings_of(known, copies):
        render.warn(remark)


def _encrypted(known: Status) -> str:
    if not known.encrypted:
        return "   encrypted in part" if is_any_encrypted(known) else ""
    if known.certificates_expire is None:
        return "   encrypted"
    until = time.strftime("%Y-%m-%d", time.gmtime(known.certificates_expire))
    return f"   encrypted until {until}"


def _table(nodes: Sequence[NodeStatus]) -> list[str]:
    unused = set() if any(node.machine for node in nodes) else {"MACHINE"}
    unused |= set() if have_exact(nodes) else {"EXACT"}
    unused |= set() if any("dead" in node.memory for node in nodes) else {"LIVE", "DEAD"}
    heads = [one for one in COLUMNS if one not in unused]
    rows = [[_cell(node, name) for name in heads] for node in nodes]
    spare = ["HOLD", "PID", "ZONE"] if any(node.zone for node in nodes) else ["ZONE", "HOLD", "PID"]
    spare += [one for one in ("BYTES", "LOG", "EXACT", "DEAD", "LIVE") if one in heads]
    right = [at for at, name in enumerate(heads) if name in NUMBERS]
    return render.table(heads, rows, right, list(map(heads.index, spare)))


def _cell(node: NodeStatus, name: str) -> str:
    return "-" if name in NUMBERS and not node.pid else COLUMNS[name](node)


def _count(keys: int | None, is_estimate: bool | None) -> str:
    return f"{'~' if is_estimate else ''}{keys or 0:,}"


def _memory(node: NodeStatus, part: str) -> str:
    return render.size(node.memory[part]) if part in node.memory else "-"


def _hints(node: NodeStatus) -> str:
    return " ".join(f"{count:,}→{owner}" for owner, count in sorted(node.hints.items())) or "0"


COLUMNS: dict[str, Callable[[NodeStatus], str]] = {
    "NODE": lambda node: node.name,
    "STATE": lambda node: node.label,
    "MACHINE": lambda node: node.machine or "-",
    "ZONE": lambda node: node.zone or "-",
    "KEYS": lambda node: _count(node.live_keys, node.live_keys_estimated),
    "BYTES": lambda node: render.size(node.bytes),
    "EXACT": lambda node: _count(
        node.exact.get("live_keys"), node.exact.get("live_keys_estimated")
    ),
    "MEMORY": lambda node: _memory(node, "used"),
    "LIMIT": lambda node: _memory(node, "bound") if node.memory.get("bound") else "-",
    "LIVE": lambda node: _memory(node, "live"),
    "DEAD": lambda node: _memory(node, "dead"),
    "LOG": lambda node: render.size(node.log_bytes),
    "HINTS": _hints,
    "HOLD": lambda node: f"{node.longest_hold_ms:.0f} ms",
    "PID": lambda node: str(node.pid),
    "ADDRESS": lambda node: node.address or "-",
}
NUMBERS = COLUMNS.keys() - {"NODE", "STATE", "MACHINE", "ZONE", "ADDRESS"}
