"""Recognises a put of a shared value that has ended early, although no node has confirmed it.

That happens if the key has no room for another sibling and one owner stalls: the others refuse the
put, but that owner may still apply it. A plain put must report this as an unknown outcome. A shared
value can go on, because storing a change twice is harmless.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.errors import OperationTimeoutError
from dynamo_ray.process import runtime


class HasTimeout(Protocol):
    @property
    def timeout_s(self) -> float: ...


class UnconfirmedError(OperationTimeoutError):
    """A put has an unknown outcome, and its call has time to try again."""

    def __init__(self, timeout: OperationTimeoutError) -> None:
        super().__init__(timeout.required, timeout.received, timeout.maybe_applied)
        self.timeout = timeout
        """The error for the caller if no further try succeeds."""


class UnconfirmedPuts:
    """Watches the puts of one call. Those that fail may take one time-out between them."""

    def __init__(self, client: HasTimeout, budget: TimeBudget) -> None:
        self._client, self._budget = client, budget
        self._spent_s = 0.0

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Turn the time-out of a put into UnconfirmedError, if another try is worth making."""
        began = runtime.monotonic()
        try:
            yield
        except OperationTimeoutError as error:
            self._spent_s += runtime.monotonic() - began
            is_late = self._spent_s >= self._client.timeout_s or self._budget.is_exhausted
            # A put that some node has stored lacks copies, and another would only add a sibling.
            if error.received or is_late:
                raise
            raise UnconfirmedError(error) from None
