"""The `status`, `where` and `version` commands: cluster health, key placement and releases."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from .. import render
from ..cluster import redis_port
from ..connect import Connection, connected
from ..exits import CommandError, Exit
from ..options import EXACT, JSON, Key, Target, key_bytes, option

if TYPE_CHECKING:
    from dynamo_ray.admin.status import NodeStatus, Status
    from dynamo_ray.admin.votes import Vote

WHERE = 34
HEAD_S = 0.5
NO_MAJORITY = "the key cannot be read or written until more owners recover"
HEADLESS = (
    "Ray's head at {0} does not answer: the cluster goes on, but members that end are not"
    " started again; when a break is possible, run `dynamo-ray stop {1}`, then"
    " `dynamo-ray start {1}`"
)


async def status(
    target: Target,
    watch: float | None = option(
        "Refresh at this interval until interrupted.", metavar="SECONDS", min=0.1
    ),
    as_json: bool = JSON,
) -> None:
    """Show the cluster's health, with one line per node.

    Exits with code 9 if any node is not up, or still holds hints (writes kept for another node).
    """
    import asyncio

    while True:
        # Reconnect each time, because an old view would show a restarted node as down.
        async with connected(target, members_only=True) as connection:
            known, copies = await _fetch_status(connection)
        headless = await _lost_head(known)
        if watch and sys.stdout.isatty() and not as_json:
            print(render.CLEAR_SCREEN, end="")
        if as_json:
            problem_of = {node.name: why for node in known.nodes if (why := _problem(known, node))}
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


async def _fetch_status(connection: Connection) -> tuple[Status, dict[int, int]]:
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
    import asyncio

    from dynamo_ray.errors import BadRequestError
    from dynamo_ray.profiles.files import load_profile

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
        return profile.ray_address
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
    if known.redis.port:
        render.show(f"Redis  {redis_port.summary(known.redis)}")
    if notice := one_machine_notice(known.n, (node.machine for node in known.nodes)):
        render.show(notice, "dim")
    if after_s := known.following.replace_after_s:
        render.show(f"follows Ray's machines, and replaces one that is gone for {after_s:g} s")
    for at, text in known.following.done:
        render.show(f"  {time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(at))}  {text}", "dim")
    for remark in _warnings(known, copies):
        render.warn(remark)


def _encrypted(known: Status) -> str:
    if not known.encrypted:
        return "   encrypted in part" if _names_by_encryption(known)[True] else ""
    if known.certificates_expire is None:
        return "   encrypted"
    until = time.strftime("%Y-%m-%d", time.gmtime(known.certificates_expire))
    return f"   encrypted until {until}"


def _table(nodes: Sequence[NodeStatus]) -> list[str]:
    unused = set() if any(node.machine for node in nodes) else {"MACHINE"}
    unused |= set() if _have_exact(nodes) else {"EXACT"}
    heads = [one for one in COLUMNS if one not in unused]
    rows = [[_cell(node, name) for name in heads] for node in nodes]
    spare = ["HOLD", "PID", "ZONE"] if any(node.zone for node in nodes) else ["ZONE", "HOLD", "PID"]
    spare += ["EXACT"] if "EXACT" in heads else []
    right = frozenset(map(heads.index, NUMBERS.intersection(heads)))
    return render.table(heads, rows, right, list(map(heads.index, spare)))


def _cell(node: NodeStatus, name: str) -> str:
    return "-" if name in NUMBERS and not node.pid else COLUMNS[name](node)


def _have_exact(nodes: Sequence[NodeStatus]) -> bool:
    return any(node.exact.get("keys") for node in nodes)


def _count(keys: int | None, is_estimate: bool | None) -> str:
    return f"{'~' if is_estimate else ''}{keys or 0:,}"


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
    "LOG": lambda node: render.size(node.log_bytes),
    "HINTS": _hints,
    "HOLD": lambda node: f"{node.longest_hold_ms:.0f} ms",
    "PID": lambda node: str(node.pid),
    "ADDRESS": lambda node: node.address or "-",
}
NUMBERS = frozenset({"KEYS", "BYTES", "EXACT", "LOG", "HINTS", "HOLD", "PID"})


def _warnings(known: Status, copies: dict[int, int]) -> list[str]:
    from dynamo_ray.core.membership.rolling import TEMP_COORDINATOR

    remarks = []
    for node in known.nodes:
        if node.state != "up":
            why = _problem(known, node)
            remarks.append(f"{node.name} is {node.state}{why and f': {why}'}")
    for node in known.nodes:
        remarks += _resource_warnings(node)
        if lacking := node.exact.get("without_votes", 0):
            remarks.append(
                f"{node.name} does not vote on exact keys of {lacking:,} partitions yet: it copies "
                "the votes that it lacks from their other owners; start those that are down"
            )
    remarks += [f"{c['name']} does not answer" for c in known.coordinators if c["state"] != "up"]
    remarks += known.redis.problems + known.placement_problems + known.following.waiting
    unable = sum(node.state in ("read-only", "full") for node in known.nodes)
    if unable > len(known.nodes) - known.w:
        remarks.append("new data is refused: fewer than W nodes have room; reads and deletes go on")
    for up, partitions in copies.items():
        if up < known.n:
            is_refused = up < known.n // 2 + 1 and _have_exact(known.nodes)
            remarks.append(
                f"{partitions} partitions have {up} of {known.n} owners up: "
                + _availability(up, known.r, known.w)
                + ", exact keys there are refused" * is_refused
            )
    waiting = sum(sum(node.hints.values()) for node in known.nodes)
    if waiting:
        remarks.append(f"{waiting:,} hints wait to be handed to their owners")
    remarks += _advice(known)
    lanes = [(node.name, node.lane) for node in known.nodes]
    lanes += [(one["name"], one.get("lane", "")) for one in known.coordinators]
    if slow := [name for name, lane in lanes if lane == "Python"]:
        who = "all members" if len(slow) == len(lanes) else ", ".join(slow)
        remarks.append(f"without the fast path, slower: {who} (`dynamo-ray version` says why)")
    if any(one["name"] == TEMP_COORDINATOR for one in known.coordinators):
        remarks.append(
            f"{TEMP_COORDINATOR} stands in for a coordinator; if no upgrade is running, `dynamo-ray"
            " upgrade` ends it"
        )
    return remarks + _versions(known) + _encryption(known)


def _advice(known: Status) -> Iterator[str]:
    members = [(node.name, node.advice) for node in known.nodes]
    members += [(one["name"], one.get("advice", [])) for one in known.coordinators]
    reporters: dict[str, list[str]] = {}
    for name, advice in members:
        for warning in advice:
            text = warning.removeprefix(f"{name}: ")
            reporters.setdefault(text, []).extend([name] * (text != warning))
    for text, names in reporters.items():
        yield f"{', '.join(names)}: {text}" if names else text


def _versions(known: Status) -> list[str]:
    runs: dict[str, list[str]] = {}
    for node in known.nodes:
        if node.pid:
            runs.setdefault(node.version, []).append(node.name)
    for one in known.coordinators:
        if one.get("epoch"):
            runs.setdefault(one.get("version", ""), []).append(one["name"])
    if len(runs) < 2:
        return []
    who = "; ".join(f"{version or 'earlier'}: {', '.join(runs[version])}" for version in runs)
    return [f"members run different versions ({who}); `dynamo-ray upgrade` continues the upgrade"]


def _encryption(known: Status) -> list[str]:
    names_by = _names_by_encryption(known)
    if not (names_by[True] and names_by[False]):
        return []
    names = ", ".join(names_by[False])
    again = "repeat `dynamo-ray upgrade --encrypt` with the same value to continue"
    return [f"not encrypted, unlike the others: {names}; {again}"]


def _names_by_encryption(known: Status) -> dict[bool, list[str]]:
    members = [(node.name, node.tls) for node in known.nodes if node.pid]
    members += [(one["name"], one.get("tls", {})) for one in known.coordinators if one.get("epoch")]
    return {
        encrypted: [name for name, tls in members if bool(tls) is encrypted]
        for encrypted in (True, False)
    }


def _problem(known: Status, node: NodeStatus) -> str:
    from dynamo_ray.profiles.restarts import problem_of

    if node.state != "down":
        return ""
    return str(node.tls.get("problem", "")) or problem_of(known.name, node.name)


def _describe_disk(disk: dict[str, Any]) -> str:
    if not disk:
        return "its disk is full, or fails; free some space"
    free, reserve = disk["free"], disk["reserve"]
    what = (
        f"its disk is full, or fails ({render.size(free)} are left, {render.size(reserve)} needed)"
    )
    if missing := disk.get("missing", max(0, reserve - free)):
        return f"{what}; free {render.size(missing)} of it, and the node goes on by itself"
    return f"{what}; its log cannot be written, though there is room: check the disk"


def _resource_warnings(node: NodeStatus) -> Iterator[str]:
    if node.state == "read-only":
        yield f"{node.name} takes no writes: {_describe_disk(node.disk)}"
    memory = node.memory
    if memory.get("is_nearly_full"):
        used, limit = render.size(memory["used"]), render.size(memory["bound"])
        text = f"{node.name} has {used} of {limit} of memory in use"
        advice = "and nothing is evicted: delete keys, or add nodes"
        if node.state == "full":
            yield f"{text} and takes no new data: delete keys, or add nodes"
        elif memory.get("lasts_s") is None:
            yield f"{text}; when it is full it takes no new data, {advice}"
        else:
            yield f"{text}; at this growth it lasts {render.duration(memory['lasts_s'])}, {advice}"


def _availability(up: int, r: int, w: int) -> str:
    reads = "reads go on" if up >= r else "reads may miss writes (degraded) or be unavailable"
    writes = "writes go on" if up >= w else "writes need stand-ins"
    return f"{reads}, {writes}"


async def where(key: Key, target: Target, exact: bool = EXACT, as_json: bool = JSON) -> None:
    """Show where KEY is stored: its partition, its owners and their stand-ins.

    With --exact, shows the version that each owner has accepted. Exits with code 9 if any owner
    cannot vote on the exact key, because it is unreachable or is still recovering its data.
    """
    from dynamo_ray.errors import KeyTooLargeError

    async with connected(target) as connection:
        limit = connection.client.session.config.settings.limits.key_bytes
        if not 1 <= len(key_bytes(key)) <= limit:
            raise KeyTooLargeError(limit, len(key_bytes(key)))
        if exact:
            from dynamo_ray.admin.votes import votes_on  # slow to import

            session, credentials = connection.client.session, connection.credentials
            _show_votes(key, *await votes_on(session, credentials, key_bytes(key)), as_json)
            return
        [place] = await connection.client._ask(WHERE, [key_bytes(key)])
    if as_json:
        named = render.named("key", key_bytes(key))
        render.show_json({"schema": "dynamo_ray.where/1", **named, **place})
        return
    render.show(f"partition  {place['partition']}")
    render.show(f"owners     {_named(place['owners'], place['suspected'])}")
    render.show(f"stand-ins  {_named(place['stand_ins'], place['suspected']) or '-'}")
    for node, held in sorted(place.get("held", {}).items()):
        render.show(f"{node:<9}  {held}")


def _show_votes(key: str, partition: int, votes: list[Vote], as_json: bool) -> None:
    voting, needed = sum(one.votes for one in votes), len(votes) // 2 + 1
    if as_json:
        named = render.named("key", key_bytes(key))
        shown = {"partition": partition, "needed": needed, "owners": [*map(asdict, votes)]}
        render.show_json({"schema": "dynamo_ray.where_exact/1", **named, **shown})
    else:
        render.show(f"partition  {partition}")
        for one in votes:
            render.show(f"{one.name:<9}  {_describe_vote(one)}")
    if voting < needed:
        message = f"{voting} of {len(votes)} owners vote, and {needed} are needed; {NO_MAJORITY}"
        raise CommandError(Exit.DEGRADED, message)
    if voting < len(votes):
        render.log(f"{voting} of {len(votes)} owners vote, which is enough", "yellow")
        raise SystemExit(Exit.DEGRADED)


def _describe_vote(one: Vote) -> str:
    if one.version is None:
        return "does not answer"
    message = f"version {one.version}" if one.version else "nothing"
    if not one.latest:
        message += ", behind until the next write"
    return (
        message if one.votes else f"{message}; lacks votes, and copies them from the other owners"
    )


def _named(nodes: list[str], suspected: list[str]) -> str:
    return " ".join(f"{node} (suspected)" if node in suspected else node for node in nodes)


def version(as_json: bool = JSON) -> None:
    """Show the versions of dynamo-ray, Ray, Arrow and Python."""
    import platform
    from importlib import metadata

    import dynamo_ray
    from dynamo_ray.native import advice, has_poller, why_unused
    from dynamo_ray.native.openssl import has_native_cipher

    found = {"dynamo-ray": dynamo_ray.__version__}
    for name in ("ray", "pyarrow"):
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            found[name] = "not installed"
    found["python"] = platform.python_version()
    why = why_unused()
    if has_poller():
        found["loop"] = "native"
    else:
        found["loop"] = f"uvloop: the native loop needs {'the C library' if why else 'Linux'}"
    if has_native_cipher():
        found["tls"] = "native"
    else:
        needs = "the C library" if why else "a Python that loads OpenSSL as a shared library"
        found["tls"] = f"Python: native TLS needs {needs}"
    found["lane"] = "Python" if why else "native"
    if as_json:
        render.show_json(found | ({"no_native_lane": why} if why else {}))
    else:
        [why] = advice() or [why]
        for name, text in (found | ({"lane": f"Python: {why}"} if why else {})).items():
            render.show(f"{name:<11} {text}")
