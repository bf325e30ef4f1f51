"""The key that seals what the clusters of one Ray send through it (calls/sealing.py).

The key lies in Ray's key-value store, so that members can restart after all of them have died.
Only processes on Ray's head read or write it there, because a reply of that store crosses the
network in clear text. The others get it by a key exchange with a member or a task on the head.
"""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import ray

from dynamo_ray.actors.calls.replies import result_of
from dynamo_ray.actors.calls.sealing import KEY_BYTES, Key, Recipient, seal_for
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.errors import StepFailedError
from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/key"
MEMBERS_S = 0.5  # how long the members may take before the head is asked too
HEAD_S = 120.0  # the head may have to build the caller's runtime_env
_known: dict[bytes | None, Key] = {}  # by id, because a process can move to another Ray


def get(members: Iterable[Any] = ()) -> Key:
    """Return the key of this process's Ray. Raises StepFailedError if nobody hands it over.

    `members` are actors that probably have it. They answer sooner than a new task on the head.
    """
    wanted = ray_internals.kv_get("id", NAMESPACE)
    if (key := _known.get(wanted)) is None:
        key = _stored() if scheduling.is_on_head() else _exchanged(wanted, members)
        _known[key.id] = key
    return key


def _stored() -> Key:
    """Read the key from Ray's store, after making it if there is none. Only for Ray's head."""
    ray_internals.kv_put("key", os.urandom(KEY_BYTES), NAMESPACE, overwrite=False)
    key = Key(ray_internals.kv_get("key", NAMESPACE) or b"")
    ray_internals.kv_put("id", key.id, NAMESPACE, overwrite=False)
    return key


def _exchanged(wanted: bytes | None, members: Iterable[Any]) -> Key:
    me = Recipient()
    calls = [one.__ray_call__.remote(_from_member, wanted, me.public) for one in members]
    if sealed := next(_answers(calls, MEMBERS_S), None):
        return Key(me.open(sealed))
    task = scheduling.task_in_turn(_from_head, scheduling.ON_HEAD).remote(me.public)
    if sealed := next(_answers([task, *calls], HEAD_S), None):
        return Key(me.open(sealed))
    ray.cancel(task)
    raise StepFailedError(
        "no task on Ray's head has handed over the key that protects the cluster's secret; check"
        " that the head runs tasks, and that this release of dynamo-ray is installed there, or that"
        " it can build the job's runtime_env"
    )


def _answers(calls: list[Any], within_s: float) -> Iterator[bytes]:
    """Yield the results of `calls` as they arrive, except errors and empty ones."""
    deadline = time.monotonic() + within_s
    while calls and (left_s := deadline - time.monotonic()) > 0:
        done, calls = ray.wait(calls, timeout=left_s)
        with suppress(ray.exceptions.RayError):
            yield from filter(None, map(result_of, done))


def _from_member(_actor: Any, wanted: bytes | None, public: bytes) -> bytes:
    return seal_for(public, key.raw) if (key := _known.get(wanted)) else b""


def _from_head(public: bytes) -> bytes:
    return seal_for(public, _stored().raw)
