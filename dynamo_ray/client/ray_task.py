"""Identifies the Ray task that the calling thread is running, without importing Ray."""

from __future__ import annotations

import sys
import warnings
from typing import NamedTuple

NO_TASK = (
    "first_seen cannot recognise a rerun in this thread, because Ray does not know it as part of a"
    " task; call it from the task's own thread (in Ray Data, from a function), or pass call_id"
)
DATA_RETRIES = (
    "first_seen cannot recognise the retries of DataContext.retried_map_errors, because they are no"
    " new run of the task; pass call_id, or let Ray retry the task with retry_exceptions"
)


class Run(NamedTuple):
    task: bytes
    attempt: int


def current_run() -> Run | None:
    """Return the current Ray task and its attempt number, or None outside a task."""
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return None
    context = ray.get_runtime_context()
    if context.worker.mode != ray.WORKER_MODE:
        return None
    if not context.get_task_name():  # Ray makes up a task id for such a thread
        warnings.warn(NO_TASK, RuntimeWarning, stacklevel=4)
        return None
    data = sys.modules.get("ray.data")
    if data is not None and getattr(data.DataContext.get_current(), "retried_map_errors", None):
        warnings.warn(DATA_RETRIES, RuntimeWarning, stacklevel=4)
    # Task ids repeat in every new Ray cluster, while the store's data may be older than that.
    task = f"{context.get_session_name()}/{context.get_task_id()}"
    return Run(task.encode(), context.worker.core_worker.get_current_task_attempt_number())
