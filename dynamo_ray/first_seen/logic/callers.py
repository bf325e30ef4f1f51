"""The identity of a `first_seen` call, and the rule for which call sees a key as new.

    task (8 bytes) · u32 attempt · process (4 bytes) · call (8 bytes)

The attempt number and the process, which is Ray's worker, together identify one run of a task. A
call outside a task has a task id of its own.
"""

from __future__ import annotations

from hashlib import blake2b

TASK, ATTEMPT, RUN = slice(0, 8), slice(8, 12), slice(8, 16)
PROCESS_BYTES, CALL_BYTES = 4, 8


def caller(task: bytes, attempt: int, process: bytes, call: bytes) -> bytes:
    assert len(process) == PROCESS_BYTES and len(call) == CALL_BYTES
    hashed = blake2b(task, digest_size=TASK.stop).digest()
    return hashed + attempt.to_bytes(4, "big") + process + call


def named_caller(call_id: bytes) -> bytes:
    """Return the caller id that all calls with this `call_id` share."""
    return caller(b"call:" + call_id, 0, bytes(PROCESS_BYTES), bytes(CALL_BYTES))


def takes_over(new: bytes, holder: bytes) -> bool:
    """Return whether the call `new` is from a retry of the Ray task that made the call `holder`.

    If so, `new` replaces `holder` as the call that added the key. The retried task thus sees the
    key as new exactly once, even if it divides its keys among calls differently.
    """
    is_rerun = new[TASK] == holder[TASK] and new[RUN] != holder[RUN]
    return is_rerun and new[ATTEMPT] >= holder[ATTEMPT]
