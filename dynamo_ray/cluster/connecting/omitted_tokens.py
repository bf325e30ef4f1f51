"""Finds a token again in the reader of a pickle, which has only a hint of it."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import chain

from dynamo_ray.cluster.connecting.arguments import ConnectArguments, hinted, tokens_at_hand
from dynamo_ray.cluster.connecting.locations import Location, locations_of
from dynamo_ray.cluster.connecting.sealed_tokens import opened
from dynamo_ray.cluster.finding.choice import TOKEN_VARIABLE
from dynamo_ray.errors import AuthenticationError, ClusterNotFoundError, parts_of
from dynamo_ray.profiles.files import load_all
from dynamo_ray.wire.keys import client_token

NOT_FOUND = (
    "this client or Dataset was pickled without its token, and this process finds only other tokens"
    f" or none; set {TOKEN_VARIABLE} to it here"
)


def with_omitted_token(arguments: ConnectArguments, known: Location | None) -> ConnectArguments:
    """Return `arguments` with the token that the user gave them, and never with another."""
    tokens = chain([known.token] if known else [], _at_hand(arguments), _by_name(arguments))
    if token := hinted(arguments.token_hint, tokens):
        return replace(arguments, token=token)
    raise AuthenticationError(NOT_FOUND)


def locations_of_origin(arguments: ConnectArguments) -> Iterator[Location]:
    """Yield where the cluster of an earlier lookup may be: at its addresses, or under its name."""
    assert arguments.origin and arguments.address
    name, cluster_id = arguments.origin
    saved = next(load_all(name), None)
    addresses = arguments.address.split(",")
    if saved and saved.cluster_id == cluster_id:  # it may have restarted on other ports
        addresses = saved.addresses or addresses
    if token := hinted(arguments.token_hint, _at_hand(arguments)):
        yield Location(addresses, token)
    try:
        for one in locations_of(arguments):
            if one.token != token or one.cluster_id != cluster_id or one.addresses != addresses:
                yield one
    except ClusterNotFoundError as error:
        if token:
            return  # the addresses' own error says more
        if saved:
            raise
        raise ClusterNotFoundError(f"{parts_of(error)[0]}, and {NOT_FOUND}") from error


def _at_hand(arguments: ConnectArguments) -> Iterator[str]:
    yield from tokens_at_hand()
    yield opened(arguments.sealed_token)


def _by_name(arguments: ConnectArguments) -> Iterator[str]:
    if name := arguments.name or arguments.expected_name:
        try:
            for location in locations_of(ConnectArguments(name)):
                yield location.token
                yield from map(client_token, location.details.get("secrets", ()))  # in a rotation
        except ClusterNotFoundError:
            if not arguments.address:  # otherwise only the token is missing
                raise
