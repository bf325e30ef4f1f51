"""The options of a client's request, which travel unchanged from the client to the coordinator.

They are the last fields of the request on the wire. Trailing options that have their default value
are omitted, which keeps the usual request short.
"""

from typing import Any, NamedTuple


class RequestOptions(NamedTuple):
    """The options of a client's read or write.

    `quorum` is the number of nodes that must reply, or 0 for the cluster's default. With `strict`,
    fallback replicas do not count. `again` is set when retrying puts that may have been applied.
    """

    quorum: int
    strict: bool
    again: bool = False

    @property
    def fields(self) -> tuple[Any, ...]:
        count = len(self)
        while count > ALWAYS_SENT and not self[count - 1]:
            count -= 1
        return self[:count]


ALWAYS_SENT = len(RequestOptions._fields) - len(RequestOptions._field_defaults)
NO_OPTIONS = RequestOptions(0, False)
_TYPES = [*map(type, NO_OPTIONS)]


def are_valid(options: RequestOptions) -> bool:
    return [*map(type, options)] == _TYPES and 0 <= options.quorum < 2**31
