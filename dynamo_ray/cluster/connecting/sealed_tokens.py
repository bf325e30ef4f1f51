"""Seals the token in a pickle with the key of this process's Ray, so that its tasks can connect."""

import logging
import math
import time
from contextlib import suppress
from threading import Thread

from dynamo_ray import actors
from dynamo_ray.actors.ray_cluster.process_state import is_connected, session_name
from dynamo_ray.errors import DynamoError

RETRY_S = 60.0
_log = logging.getLogger("dynamo_ray.client")
_sealed: dict[tuple[str, str], tuple[bytes, float]] = {}  # by Ray and token, with when it ends


def sealed(token: str) -> bytes:
    """Return the sealed token, or b"" without a Ray that hands over its key."""
    if not is_connected():
        return b""
    # Programs pickle a client for each task, and Ray's head may be down.
    result, ends_at = _sealed.get(which := (session_name(), token), (b"", 0.0))
    if time.monotonic() >= ends_at:
        if not (result := _seal(token)):
            _log.warning(
                "Ray's head has not handed over its key, so a pickled client lacks its token;"
                " check that it is up, or set DYNAMO_RAY_TOKEN where the pickle is read"
            )
        _sealed[which] = result, math.inf if result and which[0] else time.monotonic() + RETRY_S
    return result


def _seal(token: str) -> bytes:
    ray_key, results = actors.ray_key, [b""]

    def seal() -> None:
        with suppress(DynamoError):  # the reader may still find the token, or else says what to do
            key = ray_key.get()
            results.append(key.id + key.seal(token.encode()))

    # Getting the key may take a task, and Ray cannot serialize that in the midst of another pickle.
    thread = Thread(target=seal, name="dynamo_ray-seal", daemon=True)
    with suppress(RuntimeError):  # Python is exiting
        thread.start()
        thread.join(ray_key.HEAD_S)
    return results[-1]


def opened(sealed_token: bytes) -> str:
    """Return the token, or "" outside the Ray that sealed it.

    Never call this while unpickling, because Ray then holds a lock that the key's task needs.
    """
    if sealed_token and is_connected():
        with suppress(DynamoError):
            if sealed_token.startswith((key := actors.ray_key.get()).id):
                return key.open(sealed_token.removeprefix(key.id)).decode()
    return ""
