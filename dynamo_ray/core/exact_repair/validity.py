"""Checks that the requests with which owners repair exact keys are well-formed."""

from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import CompareRegisters, ListRegisters
from dynamo_ray.core.messages.unions import ExactRepairRequest
from dynamo_ray.core.replica.fingerprints import FINGERPRINT, MAX_WIDTH

MALFORMED = Refused(
    Code.BAD_REQUEST,
    "the request to heal exact keys is malformed; please report this as a bug",
)


def is_valid_request(request: ExactRepairRequest, partitions: int) -> bool:
    numbers = [request.partition] if isinstance(request, ListRegisters) else request.partitions
    if not _is_list_of(int, numbers) or not all(0 <= one < partitions for one in numbers):
        return False
    if isinstance(request, CompareRegisters):
        return type(request.width) is int and 0 < request.width * len(numbers) <= MAX_WIDTH
    if isinstance(request, ListRegisters):
        if not _is_list_of(bytes, [request.leaves, request.known, request.after]):
            return False
        return 0 < len(request.leaves) <= MAX_WIDTH and not len(request.known) % FINGERPRINT.size
    columns = (bytes, request.keys), (bytes, request.ballots), (int, request.sizes)
    return all(_is_list_of(kind, one) and len(one) == len(numbers) for kind, one in columns)


def _is_list_of(kind: type, items: object) -> bool:
    return isinstance(items, list | tuple) and set(map(type, items)) <= {kind}
