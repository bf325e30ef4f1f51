"""Remembers a degraded get or put, because the calls of a shared value return plain objects."""

from typing import TypeVar

from dynamo_ray.client.results import Found, Written

Result = TypeVar("Result", Found, Written)


class DegradedFlag:
    """Says whether any of the results that it was shown was degraded."""

    __slots__ = ("is_set",)

    def __init__(self) -> None:
        self.is_set = False

    def note(self, result: Result) -> Result:
        """Set the flag if `result` is degraded, and return `result`."""
        self.is_set |= result.degraded
        return result
