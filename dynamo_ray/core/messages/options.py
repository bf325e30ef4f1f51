"""The options of a client's request, which travel unchanged from the client to the coordinator.

They are the last fields of the request on the wire, with newer options last. Trailing options that
have their default value are not sent, so an earlier release accepts any request that uses no newer
option. If it refuses a request, the client resends the request without the newest option.
"""

from __future__ import annotations

from typing import Any, NamedTuple


class RequestOptions(NamedTuple):
    """The options of a client's read or write.

    `quorum` is the number of nodes that must reply, or 0 for the cluster's default. If `strict` is
    set, stand-ins do not count. `again` flags puts that may already have been applied (since 0.6).
    """

    quorum: int
    strict: bool
    again: bool = False

    @property
    def is_basic(self) -> bool:
        """True if no option is set that an earlier release would reject."""
        return not any(self[ALWAYS_SENT:])

    @property
    def fields(self) -> tuple[Any, ...]:
        count = len(self)
        while count > ALWAYS_SENT and not self[count - 1]:
            count -= 1
        return self[:count]

    def first(self, count: int) -> RequestOptions:
        """Return only the first `count` options, for an earlier release that knows no others."""
        known: tuple[Any, ...] = self[:count]
        return RequestOptions(*known)


ALWAYS_SENT = len(RequestOptions._fields) - len(RequestOptions._field_defaults)
NO_OPTIONS = RequestOptions(0, False)
_TYPES = [*map(type, NO_OPTIONS)]


def are_valid(options: RequestOptions) -> bool:
    return [*map(type, options)] == _TYPES and min(options) >= 0 and max(options) < 2**31
