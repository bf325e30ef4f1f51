"""Tells a client's own faults, such as a revoked token or another release, from an outage."""

from collections.abc import Collection

from dynamo_ray.core.client.token_refusal import is_refused
from dynamo_ray.errors import AuthenticationError, DynamoError, OtherReleaseError, UnavailableError
from dynamo_ray.wire.errors import NoDescriptorError, RefusalCode, RefusedError, WireError

REFUSED = (
    "the cluster no longer accepts this client's token; if its secret has changed, connect again"
    " with the token that `dynamo-ray token` prints"
)
# For each address, why connecting failed, or None if it succeeded.
Outcomes = Collection[WireError | None]


def lack_of_descriptors(outcomes: Outcomes) -> DynamoError | None:
    lack = next((one for one in outcomes if isinstance(one, NoDescriptorError)), None)
    return None if lack is None else UnavailableError(1, 0, str(lack))


def refused_token(outcomes: Outcomes) -> DynamoError | None:
    codes = [one.code for one in outcomes if isinstance(one, RefusedError)]
    if None in outcomes or not is_refused(codes.count(RefusalCode.WRONG_TOKEN), len(outcomes)):
        return None
    return AuthenticationError(REFUSED)


def refused_release(outcomes: Outcomes) -> DynamoError | None:
    refusals = (one for one in outcomes if isinstance(one, RefusedError))
    reasons = [one.sentence for one in refusals if one.code is RefusalCode.OTHER_PROTOCOL]
    if None in outcomes or not is_refused(len(reasons), len(outcomes)):
        return None
    return OtherReleaseError(reasons[0])


def raise_own_fault(outcomes: Outcomes) -> None:
    """Raise an error if it is this client's fault that connections have failed."""
    if (
        error := lack_of_descriptors(outcomes)
        or refused_token(outcomes)
        or refused_release(outcomes)
    ):
        raise error
