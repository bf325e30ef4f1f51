"""The key that seals what the clusters of one Ray send through it (calls/sealing.py).

The key lies in Ray's key-value store, so that members can restart after all of them have died.
Only processes on Ray's head read or write it there, because a reply of that store crosses the
network in clear text. The others get it by a key exchange with a member or a task on the head.
If the head cannot run our tasks, an actor that needs no package hands it over (key_holder.py).
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

import ray

from dynamo_ray.actors.calls.replies import result_of
from dynamo_ray.actors.calls.sealing import KEY_BYTES, Key, Recipient, seal_for
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.actors.ray_state import key_holder
from dynamo_ray.errors import StepFailedError
from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/key"
MEMBERS_S = 0.5  # how long the members may take before the head is asked too
HEAD_S = 120.0  # the head may have to build the caller's runtime_env
HOLDER_S = 60.0
_known: dict[bytes | None, Key] = {}  # by id, because a process can move to another Ray
ray.cloudpickle.register_pickle_by_value(key_holder)  # type: ignore[no-untyped-call]


def get(members: Iterable[Any] = ()) -> Key:
    """Return the key of this process's Ray. Raises StepFailedError if nobody hands it over.

    `members` are actors that probably have it. They answer sooner than a new task on the head.
    """
    wanted = ray_internals.kv_get("id", NAMESPACE)
    if (key := _known.get(wanted)) is None:
        key = Key(_reader()() if scheduling.is_on_head() else _exchanged(wanted, members))
        if wanted is None:
            ray_internals.kv_put("id", key.id, NAMESPACE, overwrite=False)
        _known[key.id] = key
    return key


def _reader() -> Callable[[], bytes]:
    """Return the function that reads the key from Ray's store. Only Ray's head may call that."""
    return ray_internals.kv_random("key", KEY_BYTES, NAMESPACE)


def _exchanged(wanted: bytes | None, members: Iterable[Any]) -> bytes:
    me = Recipient()
    calls = [one.__ray_call__.remote(_from_member, wanted, me.public) for one in members]
    if sealed := next(_answers(calls, MEMBERS_S), None):
        return me.open(sealed)
    task = scheduling.task_in_turn(_from_head, scheduling.ON_HEAD).remote(me.public)
    if sealed := next(_answers([task, *calls], HEAD_S, until=task), None):
        return me.open(sealed)
    ray.cancel(task)
    if raw := _from_bare_head():
        return raw
    if sealed := next(_answers(calls, HOLDER_S), None):  # a member may only have been slow
        return me.open(sealed)
    raise StepFailedError(
        "Ray's head has not handed over the key that protects the cluster's secret; check that the"
        " head is up, and that it runs tasks and actors"
    )


def _from_bare_head() -> bytes:
    """Return the key, or b"". Unlike a task, this takes a new process on the head."""
    options, environment = scheduling.helper(scheduling.ON_HEAD), scheduling.bare_environment()
    holder = scheduling.create_actor(key_holder.KeyHolder, options, [_reader()], environment)
    tunnel = key_holder.Tunnel(is_server=True)
    try:
        for hello in _answers([holder.hello.remote()], HOLDER_S):
            for encrypted in _answers([holder.hand_over.remote(tunnel.shake(hello))], HOLDER_S):
                return tunnel.decrypt(encrypted)
        return b""
    finally:
        ray.kill(holder)


def _answers(calls: list[Any], within_s: float, until: Any = None) -> Iterator[bytes]:
    """Yield the results of `calls`, except errors and empty ones, `until` one of them has ended."""
    deadline = time.monotonic() + within_s
    while calls and (left_s := deadline - time.monotonic()) > 0:
        done, calls = ray.wait(calls, timeout=left_s)
        with suppress(ray.exceptions.RayError):
            yield from filter(None, map(result_of, done))
        if until in done:
            return


def _from_head(public: bytes) -> bytes:
    return seal_for(public, _reader()())


def _from_member(_actor: Any, wanted: bytes | None, public: bytes) -> bytes:
    return seal_for(public, key.raw) if (key := _known.get(wanted)) else b""
