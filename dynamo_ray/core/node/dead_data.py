"""Splits a node's memory into live and dead data, and says how to make room.

Dead data is the deleted and expired keys that the node has not removed yet.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from dynamo_ray.core.node.memory_limit import ROOM_RATIO, limit_in
from dynamo_ray.core.node.new_nodes import Seat, relieving

# From this share of the data, removing the dead part is worth waiting for.
NOTABLE_SHARE = 0.1
SHORT_GRACES_S = 3600, 300


def split_of(status: Mapping[str, Any]) -> dict[str, int]:
    """Return the bytes that are `live` and `dead`, and the dead ones that are `kept_for_backups`.

    `status` is a member's report. The result is empty unless that is a node which has answered.
    """
    if "dead_memory" not in status:
        return {}
    exact, dead = status.get("exact", {}), status["dead_memory"]
    kept_keys = status.get("garbage", {}).get("kept_for_backups", 0)
    dead_keys = max(1, kept_keys, status["keys"] - status["live_keys"])
    return {
        "live": status["live_memory"] + exact.get("live_memory", 0),
        "dead": dead + exact.get("dead_memory", 0),
        "kept_for_backups": dead * kept_keys // dead_keys,
    }


class Surroundings(NamedTuple):
    """The facts about a cluster that decide which remedies can help one of its full nodes."""

    cluster: str
    copies: int
    grace_s: float
    seats: Mapping[str, Seat]  # of all nodes, by name
    down: Sequence[str] = ()
    memories: Sequence[Mapping[str, Any]] = ()  # the nodes' `memory` statuses, as far as known


def how_to_make_room(name: str, memory: Mapping[str, Any], around: Surroundings) -> str:
    """Return the remedies that work now for a node that is short of memory, the safe ones first.

    `memory` is the node's status of that name, with its `split_of`.
    """
    cluster, grace_s, down = around.cluster, around.grace_s, around.down
    dead = memory.get("dead", 0)
    share = dead / max(1, dead + memory.get("live", 0))
    remedies = []
    own = limit_in(memory).higher(memory.get("nodes", 1), memory.get("used", 0))
    if higher := _suiting_all(own, memory, around.memories):
        command = f"dynamo-ray settings -c {cluster} node_memory={higher}"
        remedies.append(f"raise the limit with `{command}`")
    # A new node would wait for its share of the absent nodes' partitions.
    if not down and (adding := _how_to_add_nodes(name, memory, around)):
        remedies.append(adding)
    if share <= 1 - NOTABLE_SHARE:
        usage = f"dynamo-ray usage -c {cluster}"
        remedies.append(f"delete keys (`{usage}` shows which take the memory)")
    if not higher:
        smaller = "the smaller machines more memory, and then raise node_memory"
        remedies.append(f"give {smaller}" if own else "give the machine more memory")
    usual = ", or ".join(remedies)
    if share < NOTABLE_SHARE:
        return usual
    cause = f"deleted and expired keys take {100 * share:.0f} % of the data's memory"
    if down:  # a shorter grace period would remove nothing
        stay = f"deleted ones stay until all nodes are up, so bring back {', '.join(down)}"
        return f"{usual}; {cause}, and {stay}"
    if 2 * memory["kept_for_backups"] > dead and (shorter := how_to_shorten(cluster, grace_s)):
        return f"{usual}; {cause}, and most are kept for backups, so as a last resort {shorter}"
    return f"{usual}; {cause}, and leave by themselves within minutes"


def _suiting_all(
    setting: str, memory: Mapping[str, Any], memories: Sequence[Mapping[str, Any]]
) -> str:
    """Return the `setting` proposed for one node, or one that harms no other node, or else ""."""
    known = [one for one in memories if one.get("machine")]
    if not setting or not any(_is_harmed(one, setting) for one in known):
        return setting
    others = [(limit_in(one), one.get("nodes", 1)) for one in known]
    return limit_in(memory).higher(memory.get("nodes", 1), memory.get("used", 0), others)


def _is_harmed(memory: Mapping[str, Any], setting: str) -> bool:
    """Return whether `setting` would take a node's room, or raise its limit beyond what is safe."""
    limit, nodes = limit_in(memory, setting), memory.get("nodes", 1)
    if (bound := limit.bound(nodes)) < memory["bound"]:
        return bool(memory["used"] >= ROOM_RATIO * bound)
    return bound > memory["bound"] and not limit.is_safe(nodes)


def _how_to_add_nodes(name: str, memory: Mapping[str, Any], around: Surroundings) -> str:
    """Return how many more nodes would give this one room, and where, or "" if none would."""
    excess = memory.get("used", 0) - ROOM_RATIO * memory.get("bound", 0)
    kept, seats = 1 - excess / max(1, memory.get("data", 0)), [*around.seats.values()]
    count, zones = relieving(around.seats.get(name, Seat(weight=0)), seats, around.copies, kept)
    if not count:
        return ""
    command, nodes = f"dynamo-ray node add -c {around.cluster}", f"{count} nodes"
    has_zones, each = len({one.zone for one in seats}) > 1, "each of the zones"
    where = f" in {each if zones[1:] else 'zone'} {', '.join(map(repr, zones))}" * has_zones
    if any(one.machine for one in seats):  # a node takes its machine's zone
        nodes = "a node on a further machine" if count == 1 else f"{nodes} on further machines"
        return f"add {nodes}{where} with `{command}`"
    if not limit_in(memory).has_place_for(count * len(zones), memory.get("nodes", 1)):
        return ""
    commands = (command + f" --zone={_for_shell(zone)}" * bool(zone) for zone in zones)
    nodes = f"a node{where}" if count == 1 else f"{nodes}{where}, each"
    return f"add {nodes} with `{' && '.join(commands)}`"


def _for_shell(text: str) -> str:
    """Quote `text` as one word of a command. Pure code may not import shlex."""
    return text if text.replace("-", "").isalnum() else "'" + text.replace("'", "'\\''") + "'"


def how_to_shorten(cluster: str, grace_s: float) -> str:
    """Return advice on lowering `times.grace_s`, or "" if it is only minutes already."""
    shorter_s = next((one for one in SHORT_GRACES_S if one < grace_s), None)
    if shorter_s is None:
        return ""
    return (
        f"run `dynamo-ray settings -c {cluster} times.grace_s={shorter_s} --force` (they then"
        f" leave within {shorter_s // 60} minutes, but restoring an older backup can revive them)"
    )
