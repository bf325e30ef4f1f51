"""Keeps a run from mixing its own answer to an interrupt with that of another run.

LangGraph stores a plain answer before the node uses it, and gives it to the first interrupt that
has no other. If a second run answers the same interrupt by its id, the node's next interrupt would
therefore get the first run's answer. So a run that finds an answer in use may use only that one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from langgraph.checkpoint.base import PendingWrite
from langgraph.checkpoint.serde.base import SerializerProtocol

from dynamo_ray.langgraph.admission import NULL_TASK, RESUME
from dynamo_ray.langgraph.serializing import is_same

Task = tuple[str, str, str]  # a namespace, a checkpoint id and a task id


class OpenAnswer:
    """The answer on which another run was working when this run read the thread."""

    def __init__(self, serde: SerializerProtocol, value: tuple[str, bytes]) -> None:
        self._serde, self._value = serde, value
        self._earlier: dict[Task, int] = {}  # how many answers each task had already
        self._used: dict[Task, Sequence[Any]] = {}

    def on_read(self, namespace: str, checkpoint_id: str, writes: Iterable[PendingWrite]) -> None:
        for task_id, channel, answers in writes:
            if channel == RESUME and task_id != NULL_TASK:
                self._earlier.setdefault((namespace, checkpoint_id, task_id), len(_listed(answers)))

    def permits(self, task: Task, answers: Any) -> bool:
        """Record all answers that a task has had. Return False if the run has used another one."""
        if task[2] == NULL_TASK:  # the caller's own answer, which no task has used yet
            return self._is_same(answers)
        self._used[task] = _listed(answers)[self._earlier.get(task, 0) :]
        used = [answer for some in list(self._used.values()) for answer in some]
        return len(used) <= 1 and all(map(self._is_same, used))

    def _is_same(self, value: Any) -> bool:
        return is_same(self._serde, self._value, value)


def _listed(answers: Any) -> Sequence[Any]:
    return answers if isinstance(answers, list) else [answers]
