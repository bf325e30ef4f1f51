"""Identifies the Ray task that the calling thread is running, without importing Ray.

A retried task keeps its id, which is the only way to recognise repeated work. The call is
refused in situations where Ray could repeat the work under a new id.
"""

import os
import sys
import warnings
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

from dynamo_ray.errors import BadRequestError
from dynamo_ray.process import forks, runtime, subprocesses
from dynamo_ray.ray_adapter import ray_internals

CANNOT_KNOW = "first_seen could not recognise a rerun here, which would drop its own keys, because "
NO_TASK = (
    "Ray does not know this thread as part of a task; call it from the task's own thread, use"
    " dynamo_ray.drop_seen for a Dataset, or pass call_id"
)
IN_RAY_DATA = (
    "Ray Data repeats work in new tasks (a second pass over a lazy Dataset, its own reconstruction)"
    " and within a task (retried_map_errors); use dynamo_ray.drop_seen, or pass call_id"
)
CHILD_PROCESS = "this process was started by a Ray task and may outlive it; pass call_id"
SUBTASK = "a task submitted this task, and would submit a new one if it ran again; pass call_id"
ASYNC_ACTOR = "Ray does not count the attempts of an async actor's methods; pass call_id"
NAME_THE_BATCH = ", a name for the batch that is the same in a rerun"
REMIND_S = 600  # a driver may have connected, or begun other work, since the last warning
TELL_S = 60.0  # importing Ray is slow on a busy machine


class TaskRun(NamedTuple):
    """The identity of one attempt of a Ray task, shared with any processes that the task forks."""

    task: bytes
    attempt: int
    worker: bytes = b""  # tells apart the runs of an async actor's method after a restart


def current_run() -> TaskRun | None:
    """Return the attempt of the Ray task that this thread is running, or None outside a task.

    Raises BadRequestError if Ray could repeat the caller's work under a different task id.
    """
    ray = sys.modules.get("ray")
    context = ray.get_runtime_context() if ray is not None and ray.is_initialized() else None
    run = None
    if context is None or not ray_internals.is_worker(context):
        doubt = CHILD_PROCESS if _descends_from_a_task() else None
    elif not context.get_task_name():  # Ray makes up a task id for such a thread
        doubt = NO_TASK
    else:
        # Task ids repeat in every new Ray cluster, while the store's data may be older than that.
        task = f"{ray_internals.session_name(context)}/{context.get_task_id()}"
        attempt = ray_internals.task_attempt(context)
        run = TaskRun(task.encode(), attempt, context.get_worker_id().encode())
        doubt = _doubt(context)
    if doubt:
        raise BadRequestError(CANNOT_KNOW + doubt + NAME_THE_BATCH)
    return run


def warn(text: str) -> None:
    """Issue a RuntimeWarning. Inside a Ray task, also send the warning to the job's driver."""
    warnings.warn(text, RuntimeWarning, stacklevel=2)
    worker = None if forks.has_inherited_ray() else ray_internals.task_worker()
    if worker is not None or _descends_from_a_task():
        _tell_driver_once(worker, text, int(runtime.monotonic() // REMIND_S))


@lru_cache(maxsize=100)
def _tell_driver_once(worker: Any, text: str, _period: int) -> None:
    if worker is None:
        with suppress(OSError):  # the warning is still in this process's output
            subprocesses.call("dynamo_ray.actors.ray_cluster.driver_notice", "main", [text], TELL_S)
        return
    ray_internals.tell_driver(worker, text, runtime.wall_s())


def _doubt(context: Any) -> str | None:
    """Return why Ray might repeat this task's work under a new task id, or None."""
    if context.get_task_function_name().startswith("ray.data."):
        return IN_RAY_DATA
    if forks.has_inherited_ray():
        return CHILD_PROCESS
    if ray_internals.is_subtask(context):
        return SUBTASK
    return ASYNC_ACTOR if ray_internals.is_async_actor(context) else None


def _descends_from_a_task() -> bool:
    # The driver of a submitted job is started by an actor too, but Ray never repeats it.
    return "RAY_RAYLET_PID" in os.environ and "RAY_JOB_CONFIG_JSON_ENV_VAR" not in os.environ
