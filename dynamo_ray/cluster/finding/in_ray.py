"""Decides whether the cluster of a profile still runs, when its addresses may have changed."""

from dataclasses import replace

from dynamo_ray.actors.ray_cluster import address_lookup
from dynamo_ray.cluster.connecting import ConnectArguments, admin_session, run_in_thread
from dynamo_ray.cluster.finding.signs import Seen
from dynamo_ray.core.cluster_state import InRay
from dynamo_ray.errors import DynamoError, OtherReleaseError
from dynamo_ray.profiles.files import Profile
from dynamo_ray.profiles.locks import is_held

# For the command line, which may reach Ray only through this package.
search, with_current_head = address_lookup.search, address_lookup.with_current_head

ANSWER_S = 2.0


async def answers(profile: Profile, timeout_s: float) -> bool:
    """Return whether a member answers at a saved address. An open port may be another program's."""
    return isinstance(await _problem_at(profile, timeout_s), OtherReleaseError | None)


def check_release(profile: Profile) -> None:
    """Raise OtherReleaseError if the members at the saved addresses refuse this release."""
    if isinstance(problem := run_in_thread(_problem_at(profile, ANSWER_S)), OtherReleaseError):
        raise problem


async def _problem_at(profile: Profile, timeout_s: float) -> DynamoError | None:
    address, defaults = ",".join(profile.addresses), (("timeout_s", timeout_s),)
    arguments = ConnectArguments(address=address, token=profile.token, defaults=defaults)
    try:
        async with admin_session(arguments):
            return None
    except DynamoError as error:
        return error


def has_members(profile: Profile) -> bool:
    """Return whether members are found without Ray, whose head they can outlive."""
    is_here = bool(profile.data_dir) and is_held(profile.data_dir)
    return is_here or is_answering(profile)


def is_answering(profile: Profile) -> bool:
    return run_in_thread(answers(profile, ANSWER_S))


def with_members(seen: Seen) -> Seen:
    """Add the sign of whether a member answers at a saved address. Takes up to two seconds."""
    if seen.record is None or not seen.record.addresses:
        return seen
    return replace(seen, signs=replace(seen.signs, answers=is_answering(seen.record)))


def has_ended(profile: Profile) -> bool:
    """Return whether Ray answers and does not have the cluster, and no member answers either."""
    return search(profile).in_ray is InRay.NOTHING and not has_members(profile)
