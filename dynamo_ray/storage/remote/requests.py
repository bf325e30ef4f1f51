"""Describes a request to an object store, for the caller that repeats it and limits its time."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, TypeVar

T = TypeVar("T")

# Called before each further step of a request, with the seconds that its transfer may take.
OnStep = Callable[[float], None]


@dataclass(frozen=True, slots=True)
class Request[T]:
    what: str
    """The request in words, for an error: "read gs://…"."""
    send: Callable[[OnStep], T]
    """Makes one attempt. Raises OutageError if another may succeed."""
    times_out: bool
    """Whether an attempt ends by itself if the server is silent."""
    may_overlap: bool = True
    """Whether an attempt may begin while an earlier one still waits."""


class Retrying(Protocol):
    """A function that makes a request, and may repeat it after an OutageError."""

    def __call__(self, request: Request[T], /) -> T: ...


def once[T](request: Request[T]) -> T:
    return request.send(lambda _: None)
