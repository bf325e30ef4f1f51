"""Keeps a cluster from being stopped while its nodes' memory has the last copies of its data."""

from collections.abc import Sequence
from contextlib import suppress

from dynamo_ray.admin.status import Status
from dynamo_ray.cluster.connecting import ConnectArguments
from dynamo_ray.cluster.connecting.by_address import status_and_token
from dynamo_ray.cluster.finding.ports import any_listening
from dynamo_ray.errors import DataDirectoryError, DynamoError


def status_before_stop(
    arguments: ConnectArguments, addresses: Sequence[str] | None = None
) -> Status | None:
    """Return the status, or None if the cluster does not answer, as it must still be stopped."""
    with suppress(DynamoError):
        if addresses is None or any_listening(addresses):
            return status_and_token(arguments, members_only=True)[0]
    return None


def check_can_stop(status: Status | None, force_option: str) -> None:
    """Raise DataDirectoryError if W nodes have lost files, and so perhaps all copies of a write."""
    if status is None:
        return
    lost = [one.member for one in status.problems if one.kind == "lost files"]
    if len(lost) >= status.w:
        raise DataDirectoryError(
            f"stopping cluster {status.name!r} would lose data, because files of {', '.join(lost)}"
            f" were deleted or moved; run `dynamo-ray backup create DIR`, and then stop it with"
            f" {force_option}"
        )
