"""Looks up the addresses and the token of a cluster by its name."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from dynamo_ray.actors.ray_cluster import address_lookup
from dynamo_ray.actors.ray_cluster.process_state import is_connected, parents_ray
from dynamo_ray.cluster.connecting.arguments import ConnectArguments
from dynamo_ray.errors import (
    AuthenticationError,
    ClusterNotFoundError,
    DynamoError,
    OtherReleaseError,
)
from dynamo_ray.profiles.files import (
    Profile,
    check_name,
    existing_ray,
    found_before,
    load_profile,
    remember_found,
    update_profile,
)
from dynamo_ray.profiles.lookup import missing
from dynamo_ray.profiles.ray_addresses import other_ray
from dynamo_ray.wire.keys import read_only_token

CONNECT_S = 5.0
CACHED_ADDRESS_S = 2.0  # shorter timeout for cached addresses, which may be out of date


@dataclass(frozen=True, slots=True)
class Location:
    addresses: list[str]
    token: str = field(repr=False)
    patience_s: float = CONNECT_S
    details: dict[str, Any] = field(default_factory=dict, repr=False)  # Ray's reply, if queried
    cluster_id: str = field(default="", compare=False)


def locations_of(
    arguments: ConnectArguments, remembered: bool = True, by_ray: bool = True
) -> Iterator[Location]:
    """Yield the locations (addresses and token) at which a named cluster may be, likeliest first.

    `remembered=False` skips cached locations, and `by_ray=False` skips the slow lookup in Ray.
    Raises ClusterNotFoundError or AuthenticationError if no location is found.
    """
    if test := arguments.redirected:
        address, token = test.read()
        # An application may be configured with a real token, of which only the kind counts here.
        yield Location([address], read_only_token(token) if arguments.is_read_only else token)
        return
    name = check_name(arguments.name or "")
    needs_ray = arguments.coordination == "client" or arguments.transport == "ray"
    ray_address = parents_ray()
    ray_is_from_env = not is_connected() and not ray_address
    if ray_is_from_env:
        ray_address = existing_ray()
    local_profile = load_profile(name)
    profile = None if needs_ray else local_profile
    problem: DynamoError | None = None
    is_found = False
    if ray_address and remembered and not needs_ray:
        for known in (profile, found_before(name, ray_address)):
            if known and _is_in(known, ray_address):
                yield Location(known.addresses, known.token, CACHED_ADDRESS_S, {}, known.cluster_id)
    if by_ray and (ray_address or needs_ray or is_connected()):
        try:
            details = _query_ray(name, "" if arguments.transport == "ray" else ray_address)
        except (ClusterNotFoundError, AuthenticationError) as error:
            problem = error
        else:
            is_found = True
            cluster_id = details["charter"]["cluster_id"]
            yield Location(details["addresses"], details["token"], CONNECT_S, details, cluster_id)
    # If RAY_ADDRESS is set, ignore a local cluster of the same name in another Ray cluster.
    elsewhere = other_ray(profile) if profile and ray_is_from_env else ""
    if profile is not None and not elsewhere:
        yield Location(profile.addresses, profile.token, cluster_id=profile.cluster_id)
        if by_ray and not ray_address and not is_connected():
            yield from moved_locations(ConnectArguments(name))
        elif isinstance(problem, OtherReleaseError):
            raise problem
    elif problem is not None and elsewhere:
        raise type(problem)(f"{problem}; for your own cluster {name!r}, unset RAY_ADDRESS")
    elif problem is not None and (local_profile or isinstance(problem, AuthenticationError)):
        raise problem
    elif not is_found:
        raise ClusterNotFoundError(missing(name, problem or "")) from problem


def moved_locations(arguments: ConnectArguments) -> Iterator[Location]:
    """Ask Ray where the cluster of a profile is now, after its saved addresses have failed."""
    saved = load_profile(arguments.name) if arguments.name else None
    if saved is None or arguments.origin not in (None, (saved.name, saved.cluster_id)):
        return
    search = address_lookup.search(saved)
    if found := search.profile:
        yield Location(found.addresses, found.token, cluster_id=found.cluster_id)
    elif search.problem:
        raise search.problem


def _is_in(known: Profile, ray_address: str) -> bool:
    return ray_address in (known.ray_address, known.ray.get("address"))


def _query_ray(name: str, ray_address: str) -> dict[str, Any]:
    if not ray_address:
        return address_lookup.as_values(address_lookup.locate(name))
    details = address_lookup.ask(name, ray_address)
    if ":" in ray_address:  # do not cache "auto", which may mean another Ray cluster next time
        cluster_id, addresses = details["charter"]["cluster_id"], details["addresses"]
        token = details["token"]
        found = Profile(name, cluster_id, addresses, token, ray_address=ray_address)
        remember_found(found)
        update_profile(replace(found, ray_address=details.get("ray_address", ray_address)))
    return details


def with_address(arguments: ConnectArguments) -> ConnectArguments:
    """Look up the cluster by name, and add its address and token to the `connect` arguments."""
    location = next(locations_of(arguments, remembered=False))
    arguments = replace(arguments, address=",".join(location.addresses))
    if arguments.given_token is not None:
        return arguments
    origin = arguments.name or "", location.cluster_id
    return replace(arguments, token=location.token, origin=origin)
