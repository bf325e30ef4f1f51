"""Builds a member's short status, which is cheap to poll as it does not grow with the cluster.

The status omits the parts of the membership view that the caller already has. The functions are
pickled by value, so that they also run in members of the previous release.
"""

from __future__ import annotations

import sys
import time
from hashlib import blake2b
from typing import Any
from zlib import crc32

import msgpack
import ray
from ray import cloudpickle

from dynamo_ray.process.polling import announce_change

FIELDS = (
    *("state", "problem", "pid", "data_dir", "version", "suspected", "disk"),
    *("handover", "owned", "doubted", "hints", "strays", "erasing", "exact", "memory", "ephemeral"),
)
GROWING = "view", "heard", "connected"  # the fields with an entry for each member
BUCKETS = 128
Bucket = list[tuple[int, list[Any]]]  # rows of a view, each with the number of its table


def digests(view_rows: list[Any]) -> list[bytes]:
    return [_digest(bucket) for bucket in _buckets(view_rows)]


def brief(actor: Any, known: list[bytes], is_detailed: bool = False) -> dict[str, Any]:
    """Return a member's short status, with the membership records that the caller may lack.

    Records are grouped into buckets. A bucket is sent only if its hash differs from the caller's
    hash of that bucket in `known`. A detailed status has all fields but the GROWING ones.
    """
    status = actor.describe()
    fields = status.keys() - GROWING if is_detailed else FIELDS
    answer = {name: status[name] for name in fields if name in status} | {"time": time.time()}
    if "view" in status:
        news: list[list[Any]] = [[] for _ in status["view"]]
        for bucket, digest in zip(_buckets(status["view"]), known, strict=True):
            if _digest(bucket) != digest:
                for table, row in bucket:
                    news[table].append(row)
        if any(news):
            answer["view"] = news
    return answer


def hold(actor: Any, seconds: float) -> tuple[str, str]:
    """Wait, then return the actor's Ray node, and why it does not serve."""
    time.sleep(seconds)
    problem = actor.problem
    if hosted := getattr(actor.member, "hosted", None):  # the keeper actor has no server
        problem = hosted.problem or (hosted.server is None and hosted.describe(0.2).get("problem"))
    return ray.get_runtime_context().get_node_id(), problem or ""


def reread_settings(actor: Any) -> None:
    """End the member's pauses between polls."""
    announce_change()


def learn_before(actor: Any, view_rows: list[Any], deadline: float) -> None:
    """Merge a membership view into `actor`'s view, unless `deadline` (Unix seconds) has passed."""
    if time.time() < deadline:
        actor.learn(view_rows)


def _buckets(view_rows: list[Any]) -> list[Bucket]:
    buckets: list[Bucket] = [[] for _ in range(BUCKETS)]
    for table, rows in enumerate(view_rows):
        for row in rows:
            key = row[0] if isinstance(row[0], int) else crc32(row[0])
            buckets[key % BUCKETS].append((table, row))
    return buckets


def _digest(bucket: Bucket) -> bytes:
    return blake2b(msgpack.packb(bucket), digest_size=8).digest()


cloudpickle.register_pickle_by_value(sys.modules[__name__])  # type: ignore[no-untyped-call]
