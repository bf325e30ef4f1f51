"""The exceptions of the checkpointer and the store."""

from dynamo_ray.errors import DynamoError


class ThreadConflictError(DynamoError):
    """The base class of errors that refuse a change to the thread `thread_id`."""

    def __init__(self, thread_id: str, problem: str) -> None:
        super().__init__(f"thread {thread_id[:100]!r} {problem}")
        self.thread_id = thread_id


class ThreadMovedOnError(ThreadConflictError):
    """A graph run's write was refused because its LangGraph thread changed after it was read."""


class ThreadBusyError(ThreadConflictError):
    """Another program has locked the thread with `saver.turn`, or keeps changing it."""

    retryable = True


class TurnLostError(ThreadConflictError):
    """A graph run was refused because its lock on the LangGraph thread (`saver.turn`) was lost."""


class UnreadableDataError(DynamoError):
    """Stored data is incomplete, or has a format that this release does not know."""
