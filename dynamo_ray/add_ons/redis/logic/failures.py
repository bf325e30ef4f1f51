"""Translates the failures of operations on linearizable keys into Redis errors."""

from dynamo_ray.core.client.exact import OUTCOME_UNKNOWN, may_retry
from dynamo_ray.core.messages.messages import Code, Failure

# Each error code tells the client whether the command may have taken effect. Only UNKNOWN may have.
# Redis' own codes, such as NOREPLICAS, TRYAGAIN and CLUSTERDOWN, must not be used. After those,
# go-redis resends a whole pipeline, whose commands on other keys have taken effect here.
UNKNOWN = (
    "UNKNOWN the key's owners did not confirm the command in time, so it may or may not take"
    " effect; read the key before you repeat it"
)
NO_MAJORITY = (
    "UNAVAILABLE no majority of the key's owners is available, so the command had no effect;"
    " retry later, and see `dynamo-ray status`"
)
FULL = (
    "OOM the cluster is full and evicts nothing, so the command had no effect; `dynamo-ray status`"
    " says how to make room"
)
OVERLOADED = (
    "OVERLOADED the cluster did not get to the command in time, so it had no effect; retry later"
    " (`dynamo-ray activity` shows who calls)"
)
CONTENDED = (
    "OVERLOADED other clients kept changing the key, so the command had no effect; retry later"
    " (`dynamo-ray activity` shows who calls)"
)


def error_text(failure: Failure, is_write: bool) -> str:
    """Return the Redis error text for a failed read or write that will not be retried."""
    if may_retry(failure.code, is_write):
        return OVERLOADED
    if failure.code in OUTCOME_UNKNOWN:
        return UNKNOWN
    if failure.code in (Code.NO_MEMORY, Code.READ_ONLY):
        return FULL
    if failure.code == Code.UNAVAILABLE:
        return NO_MAJORITY
    return f"ERR {failure.text or f'the cluster refused the command with code {failure.code}'}"
