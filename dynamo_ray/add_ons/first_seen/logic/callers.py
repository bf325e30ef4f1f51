"""Builds the ids by which `first_seen` recognises the calls of a retried Ray task.

`first_seen` deduplicates keys: it reports a key as new only to the first call that submits it. If
that call's task fails, the retry must see the key as new again, or the key might never be
processed.

    id = task (8 bytes) · u32 attempt · Ray worker process (4 bytes) · call (8 bytes)

A retry has the same task, but a different attempt or process. A call made outside any task gets a
fake task id.
"""

from hashlib import blake2b

TASK, ATTEMPT, RUN = slice(0, 8), slice(8, 12), slice(8, 16)
PROCESS_BYTES, CALL_BYTES = 4, 8


def caller(task: bytes, attempt: int, process: bytes, call: bytes) -> bytes:
    assert len(process) == PROCESS_BYTES and len(call) == CALL_BYTES
    hashed = blake2b(task, digest_size=TASK.stop).digest()
    return hashed + attempt.to_bytes(4, "big") + process + call


def named_caller(call_id: bytes) -> bytes:
    """Derive a `first_seen` call's identity from the user's `call_id`, so that retries share it."""
    return caller(b"call:" + call_id, 0, bytes(PROCESS_BYTES), bytes(CALL_BYTES))


def takes_over(new: bytes, holder: bytes) -> bool:
    """Return whether the call `new` is from a retry of the Ray task that made the call `holder`.

    If so, each key that `holder` added to the deduplication set is reported as unseen once more, to
    the retry. This holds even if the retry batches its keys differently.
    """
    is_rerun = new[TASK] == holder[TASK] and new[RUN] != holder[RUN]
    return is_rerun and new[ATTEMPT] >= holder[ATTEMPT]
