"""Finds a given token again in the reader of a pickle, which has only a hint of it."""

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from dynamo_ray.cluster.connecting.arguments import ConnectArguments, hint_of
from dynamo_ray.cluster.connecting.locations import Location, locations_of
from dynamo_ray.cluster.finding.choice import TOKEN_VARIABLE
from dynamo_ray.errors import AuthenticationError
from dynamo_ray.profiles.files import load_all
from dynamo_ray.wire.errors import TokenError
from dynamo_ray.wire.keys import client_token, read_only_token

NOT_FOUND = (
    "this client was pickled without its token, and this process finds only other tokens or none;"
    f" set {TOKEN_VARIABLE} to it here, or create the client with both address=... and token=...,"
    " whose pickle holds the token"
)


def with_omitted_token(arguments: ConnectArguments, known: Location | None) -> ConnectArguments:
    """Return `arguments` with the token that they were created with, and never with another."""
    for found in _tokens_in_reach(arguments, known):
        with suppress(TokenError):
            for token in (found, read_only_token(found)):
                if hint_of(token) == arguments.token_hint:
                    return replace(arguments, token=token)
    raise AuthenticationError(NOT_FOUND)


def _tokens_in_reach(arguments: ConnectArguments, known: Location | None) -> Iterator[str]:
    if known:
        yield known.token
    yield os.environ.get(TOKEN_VARIABLE, "").strip()
    yield from (profile.token for profile in load_all())
    if name := arguments.name or arguments.expected_name:
        for location in locations_of(ConnectArguments(name)):
            yield location.token
            yield from map(client_token, location.details.get("secrets", ()))  # in a rotation
