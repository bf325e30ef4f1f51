"""Admission control: the checks that a client request must pass before a coordinator starts it."""

from dynamo_ray.core.messages.messages import ClientGet, Code, Refused
from dynamo_ray.core.messages.unions import ClientRequest, Message
from dynamo_ray.core.settings import Limits

EXPIRED = Refused(Code.EXPIRED, "the request timed out before the coordinator could start it")


def refusal(
    message: Message, is_late: bool, waiting: int, limits: Limits, has_share: bool = False
) -> Refused | None:
    """Return the reason to refuse a client's request, or None if the request is accepted.

    `is_late` is True if the request has timed out. `waiting` counts the coordinator's unanswered
    requests. A client within its fair share (`has_share`) is exempt from `limits.in_flight`.
    """
    if is_late:
        return EXPIRED
    if not isinstance(message, ClientRequest):
        return Refused(Code.BAD_REQUEST, f"expected a client request, got {type(message).__name__}")
    count = len(message.keys)
    if count > limits.batch_keys:
        text = f"{count} keys in one request; limits.batch_keys is {limits.batch_keys}, so split it"
        return Refused(Code.BAD_REQUEST, text)
    values = () if isinstance(message, ClientGet) else message.values
    size = sum(map(len, filter(None, values))) if count > 1 else 0
    if size > limits.batch_bytes:
        text = (
            f"{size:,} bytes in one request; limits.batch_bytes is {limits.batch_bytes:,}, so"
            " split it"
        )
        return Refused(Code.BAD_REQUEST, text)
    if waiting >= limits.in_flight and not has_share:
        text = f"the coordinator is overloaded with {waiting} requests in flight (limits.in_flight)"
        return Refused(Code.OVERLOADED, text)
    return None
