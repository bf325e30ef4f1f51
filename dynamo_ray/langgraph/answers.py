"""Detects conflicts when two LangGraph runs resume the same interrupt with different values.

Normally the new run wins, and the old run can no longer write. But the new run is rejected if:

- the old run is alive, and has saved steps that depend on the old value; or
- the old run used `Command(resume=value)` and the new one uses `Command(resume={id: value})`.
  LangGraph stores these two forms separately, so the old value would survive, and would wrongly
  answer the graph node's next interrupt.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from langgraph.checkpoint.base import PendingWrite
from langgraph.checkpoint.serde.base import SerializerProtocol

from dynamo_ray.langgraph.admission import NULL_TASK, RESUME, Refusal
from dynamo_ray.langgraph.threads.serializing import is_same

Task = tuple[str, str, str]  # a namespace, a checkpoint id and a task id


class OpenAnswer:
    """The `Command(resume=...)` value of an earlier, unfinished run, kept to detect conflicts.

    If `is_binding` is True, a new run may resume the interrupt only with the same `value`, because
    the earlier run may still be alive and has saved steps that depend on that value.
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
        """Record `answers`, the `Command(resume=...)` values of `task`, and check for a conflict.

        Returns the reason to reject this graph run, or None. There are two reasons:
        - ANSWERED: an unfinished earlier run has already acted on a different resume value.
        - MIXED: LangGraph used that earlier run's value in addition to this run's.
        """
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
