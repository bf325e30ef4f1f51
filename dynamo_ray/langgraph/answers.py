"""Detects conflicts when two graph runs resume the same interrupt with different values.

Normally the new value replaces the old one, and the old run can no longer write. The new run is
rejected instead in two cases. (1) The old value has no interrupt id but the new one has, so
LangGraph would pass the old value to the graph node's next interrupt. (2) The old run is alive and
has stored steps based on the old value, which the new run would continue with a different value.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from langgraph.checkpoint.base import PendingWrite
from langgraph.checkpoint.serde.base import SerializerProtocol

from dynamo_ray.langgraph.admission import NULL_TASK, RESUME, Refusal
from dynamo_ray.langgraph.threads.serializing import is_same

Task = tuple[str, str, str]  # a namespace, a checkpoint id and a task id


class OpenAnswer:
    """Detects conflicts with an unfinished LangGraph run that resumed the same interrupt.

    `value` is that run's resume value. If `is_binding`, that run may be alive and has saved steps
    based on the value, so a different value must be rejected.
    """

    def __init__(
        self, serde: SerializerProtocol, value: tuple[str, bytes], is_binding: bool
    ) -> None:
        self._serde, self._value, self._is_binding = serde, value, is_binding
        self._is_replaced = False
        self._earlier: dict[Task, int] = {}  # how many answers each task had already
        self._used: dict[Task, Sequence[Any]] = {}

    def on_read(self, namespace: str, checkpoint_id: str, writes: Iterable[PendingWrite]) -> None:
        for task_id, channel, answers in writes:
            if channel == RESUME and task_id != NULL_TASK:
                self._earlier.setdefault((namespace, checkpoint_id, task_id), len(_listed(answers)))

    def refusal(self, task: Task, answers: Any) -> Refusal | None:
        """Record a task's resume values. Return a Refusal if another run's value conflicts."""
        if task[2] == NULL_TASK:  # the caller's own answer, which no task has used yet
            self._is_replaced, used = True, [answers]
        else:
            self._used[task] = _listed(answers)[self._earlier.get(task, 0) :]
            used = [answer for some in list(self._used.values()) for answer in some]
        are_same = [is_same(self._serde, self._value, answer) for answer in used]
        if not self._is_replaced and len(used) > 1 and any(are_same):
            return Refusal.MIXED
        return Refusal.ANSWERED if self._is_binding and not all(are_same) else None


def _listed(answers: Any) -> Sequence[Any]:
    return answers if isinstance(answers, list) else [answers]
