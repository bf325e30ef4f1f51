"""The options of a client's request, which travel unchanged from the client to the coordinator.

They are the last fields of the request on the wire, with newer options last. Trailing options that
have their default value are omitted, so that an earlier release can still decode the request.

If a coordinator refuses an option with BAD_REQUEST, the client resends without it, beginning with
`began_ms`. If the coordinator refuses `mint_by_ms` too, the client omits that there for 10 s.
"""

from typing import Any, NamedTuple


class RequestOptions(NamedTuple):
    """The options of a client's read or write.

    `quorum` is the number of nodes that must reply, or 0 for the cluster's default. With `strict`,
    fallback replicas do not count. `again` is set when retrying puts that may have been applied.
    `mint_by_ms` ends the window of puts without a context, on the coordinator's monotonic clock.
    If such puts are resent, `began_ms` is a time on that clock before their first attempt.
    """

    quorum: int
    strict: bool
    again: bool = False
    mint_by_ms: int = 0  # since release 0.10
    began_ms: int = 0  # since release 0.11

    @property
    def is_basic(self) -> bool:
        """True if the request sets only options that every release supports."""
        return not any(self[ALWAYS_SENT:])

    @property
    def fields(self) -> tuple[Any, ...]:
        count = len(self)
        while count > ALWAYS_SENT and not self[count - 1]:
            count -= 1
        return self[:count]

    def first(self, count: int) -> RequestOptions:
        """Return a copy for an older server, which knows only this tuple's first `count` fields.

        The remaining fields are reset to their defaults, so they are not sent.
        """
        known: tuple[Any, ...] = self[:count]
        return RequestOptions(*known)


ALWAYS_SENT = len(RequestOptions._fields) - len(RequestOptions._field_defaults)
NO_OPTIONS = RequestOptions(0, False)
_TYPES = [*map(type, NO_OPTIONS)]


def are_valid(options: RequestOptions) -> bool:
    return (
        [*map(type, options)] == _TYPES
        and min(options) >= 0
        and (options.quorum < 2**31 and max(options) < 2**63)
    )
