"""Splits a node's memory into live and dead data, and says how to make room.

Dead data is the deleted and expired keys that the node has not removed yet.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from dynamo_ray.core.node.memory_limit import ROOM_RATIO, limit_in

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


def how_to_make_room(
    memory: Mapping[str, Any],
    machines: Sequence[str],
    down: Sequence[str],
    cluster: str,
    grace_s: float,
) -> str:
    """Return the remedies that work now for a node that is short of memory, the safe ones first.

    `memory` is the node's status of that name, with its `split_of`. `machines` has the machine of
    each node that is not drained, and `down` names the nodes that are down.
    """
    dead = memory.get("dead", 0)
    share = dead / max(1, dead + memory.get("live", 0))
    remedies = []
    if higher := limit_in(memory).higher(memory.get("nodes", 1), memory.get("used", 0)):
        command = f"dynamo-ray settings -c {cluster} node_memory={higher}"
        remedies.append(f"raise the limit with `{command}`")
    # A new node would wait for its share of the absent nodes' partitions.
    if not down and (nodes := _nodes_to_add(memory, machines)):
        remedies.append(f"add {nodes} with `dynamo-ray node add -c {cluster}`")
    if share <= 1 - NOTABLE_SHARE:
        usage = f"dynamo-ray usage -c {cluster}"
        remedies.append(f"delete keys (`{usage}` shows which take the memory)")
    if not higher:
        remedies.append("give the machine more memory")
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


def _nodes_to_add(memory: Mapping[str, Any], machines: Sequence[str]) -> str:
    """Return how many more nodes would give this one room, and where, or "" if none would."""
    count, used, data = len(machines), memory.get("used", 0), memory.get("data", 0)
    room = ROOM_RATIO * memory.get("bound", 0)
    enough = (
        more for more in range(1, 2 * count + 1) if used - data * more / (count + more) < room
    )
    if not (more := next(enough, 0)):
        return ""
    if any(machines):  # a node beside another relieves only that one, as copies stay apart
        return "a node on a further machine" if more == 1 else f"{more} nodes on further machines"
    if not limit_in(memory).has_place_for(more, memory.get("nodes", 1)):
        return ""
    return "a node" if more == 1 else f"{more} nodes, each"


def how_to_shorten(cluster: str, grace_s: float) -> str:
    """Return advice on lowering `times.grace_s`, or "" if it is only minutes already."""
    shorter_s = next((one for one in SHORT_GRACES_S if one < grace_s), None)
    if shorter_s is None:
        return ""
    return (
        f"run `dynamo-ray settings -c {cluster} times.grace_s={shorter_s} --force` (they then"
        f" leave within {shorter_s // 60} minutes, but restoring an older backup can revive them)"
    )
