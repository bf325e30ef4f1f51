"""Splits a node's memory into live and dead data, and says how to make room.

Dead data is the deleted and expired keys that the node has not removed yet.
"""

from collections.abc import Mapping, Sequence
from typing import Any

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
    split: Mapping[str, int], down: Sequence[str], cluster: str, grace_s: float
) -> str:
    """Return advice for a node that is short of memory. `down` names the nodes that are down."""
    dead = split.get("dead", 0)
    share = dead / max(1, dead + split.get("live", 0))
    more_memory = f"raise the limit with `dynamo-ray settings -c {cluster} node_memory=SIZE`"
    if share < NOTABLE_SHARE:
        # A new node would wait for its share of the absent nodes' partitions.
        delete = "delete keys (`dynamo-ray usage` shows which take the memory)"
        return f"{delete}, or {'add nodes, or ' * (not down)}{more_memory}"
    advice = "they leave by themselves within minutes"
    if down:  # a shorter grace period would remove nothing
        advice = (
            f"deleted ones stay until all nodes are up, so start or replace {', '.join(down)}, or"
            f" {more_memory}"
        )
    elif 2 * split["kept_for_backups"] > dead and (shorter := how_to_shorten(cluster, grace_s)):
        advice = f"most are kept for backups, so {shorter}"
    return f"deleted and expired keys take {100 * share:.0f} % of the data's memory; {advice}"


def how_to_shorten(cluster: str, grace_s: float) -> str:
    """Return advice on lowering `times.grace_s`, or "" if it is only minutes already."""
    shorter_s = next((one for one in SHORT_GRACES_S if one < grace_s), None)
    if shorter_s is None:
        return ""
    return (
        f"run `dynamo-ray settings -c {cluster} times.grace_s={shorter_s} --force` (they then"
        f" leave within {shorter_s // 60} minutes, but restoring an older backup can revive them)"
    )
