"""Seals the token in a pickle with the key of this process's Ray, so that its tasks can connect."""

from contextlib import suppress
from threading import Thread

from dynamo_ray import actors
from dynamo_ray.actors.ray_cluster.process_state import is_connected
from dynamo_ray.errors import DynamoError


def sealed(token: str) -> bytes:
    """Return the sealed token, or b"" without a Ray that hands over its key."""
    if not is_connected():
        return b""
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
