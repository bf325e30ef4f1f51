"""The arguments of `connect`: their checks, and their form in pickles."""

import os
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from dynamo_ray.client.arguments import bool_of, quorum_of, timeout_of
from dynamo_ray.cluster.connecting.sealed_tokens import sealed
from dynamo_ray.cluster.finding import redirection
from dynamo_ray.cluster.finding.choice import TOKEN_VARIABLE, choose
from dynamo_ray.cluster.finding.redirection import Redirection
from dynamo_ray.errors import (
    BadRequestError,
    WrongTypeError,
    shown,
)
from dynamo_ray.profiles.files import load_all
from dynamo_ray.resolvers import Resolver, resolver_of
from dynamo_ray.wire.errors import TokenError
from dynamo_ray.wire.keys import is_read_only, read_only_token, token_id

TRANSPORTS = "wire", "ray"


@dataclass(frozen=True, slots=True)
class ConnectArguments:
    """The arguments of `connect`, kept as plain values so that a client can be pickled."""

    name: str | None = None
    address: str | None = None
    token: str | None = field(default=None, repr=False)
    resolver: Resolver | None = None
    coordination: str = "server"
    transport: str = "wire"
    defaults: tuple[tuple[str, Any], ...] = ()
    origin: tuple[str, str] | None = None
    """The cluster's name and id, if `token` was looked up, and may be looked up again."""
    expected_name: str = ""
    """The name that the cluster at `address` must have, if a command was given both."""
    test: Redirection | None = None
    """The way to the cluster of a test that has used these arguments. They then find no other."""
    token_hint: tuple[bytes, bool] | None = None
    """The `hint_of` a token that pickles leave out, because their reader can look it up."""
    sealed_token: bytes = field(default=b"", repr=False, compare=False)
    """The token that a pickle leaves out, encrypted for the tasks in the writer's Ray."""

    def __reduce_ex__(self, protocol: Any) -> Any:
        # The receiver may not be isolated, such as a worker that was started before the test.
        sent = replace(self, test=self.redirected)
        if self.origin:
            sent = replace(sent, name=self.origin[0])
        token = self.token
        if self.token_hint and not (token or self.sealed_token):  # unpickled before `ray.init`
            token = hinted(self.token_hint, tokens_at_hand())
        if token and (self.origin or self.token_hint or _is_in_a_profile(token)):
            sent = replace(sent, token=None, token_hint=hint_of(token))
            if self.address and not sent.test:  # a reader that finds a name finds its token too
                sent = replace(sent, sealed_token=sealed(token))
        return ConnectArguments, tuple(getattr(sent, one) for one in self.__slots__)

    @property
    def is_read_only(self) -> bool:
        return self.token_hint[1] if self.token_hint else is_read_only(self.token)

    @property
    def redirected(self) -> Redirection | None:
        return redirection.current or self.test

    @property
    def given_token(self) -> str | None:
        """The token if the user gave it. No lookup may replace such a token."""
        return None if self.origin else self.token

    @property
    def way(self) -> Hashable:
        """The arguments that decide which session a client gets."""
        token = self.token or self.token_hint
        origin = token and self.origin  # which allows a lookup of a newer token
        return self.name, self.address, token, self.coordination, self.transport, origin


# Stored pickles of earlier releases lack the last fields, which then get their defaults.
ConnectArguments.__setstate__ = lambda self, state: self.__init__(*state)  # type: ignore[attr-defined]


def hint_of(token: str) -> tuple[bytes, bool]:
    """Return what identifies a token without giving access: its id, and whether it is read-only."""
    return token_id(token), is_read_only(token)


def hinted(hint: tuple[bytes, bool] | None, tokens: Iterable[str]) -> str:
    """Return the token with this hint, if it is among `tokens` or the read-only one of one."""
    for found in tokens:
        with suppress(TokenError):
            for token in (found, read_only_token(found)):
                if hint_of(token) == hint:
                    return token
    return ""


def tokens_at_hand() -> Iterator[str]:
    yield os.environ.get(TOKEN_VARIABLE, "").strip()
    with suppress(OSError):
        yield from (profile.token for profile in load_all())


def _is_in_a_profile(token: str) -> bool:
    with suppress(OSError):
        for profile in load_all():
            with suppress(TokenError):  # a stopped cluster's profile has none
                if token in (profile.token, read_only_token(profile.token)):
                    return True
    return False


def connect_args(
    name: str | None,
    address: str | Sequence[str] | None,
    token: str | None,
    resolver: Resolver | None,
    coordination: str,
    transport: str,
    defaults: dict[str, Any],
) -> ConnectArguments:
    if name is not None and address is not None:
        raise BadRequestError(
            "connect takes a cluster's name or address=..., not both; omit one of them"
        )
    choice = choose(name, address, token)
    is_only_way = address is not None and token is not None  # unless a profile has the token
    token = choice.token_for_addresses() if choice.addresses else choice.token
    are_texts = isinstance(coordination, str) and isinstance(transport, str)
    if not are_texts or coordination not in ("server", "client") or transport not in TRANSPORTS:
        raise BadRequestError(
            "coordination must be 'server' or 'client', and transport must be 'wire' or 'ray';"
            f" got coordination={shown(coordination)}, transport={shown(transport)}"
        )
    if address is not None and (coordination, transport) != ("server", "wire"):
        raise BadRequestError(
            "coordination='client' and transport='ray' cannot be used with address=...; connect"
            " by the cluster's name instead"
        )
    if is_read_only(token) and (coordination, transport) != ("server", "wire"):
        raise BadRequestError(
            "coordination='client' and transport='ray' need full access, and cannot be used with"
            " a read-only token; omit them"
        )
    if unknown := defaults.keys() - {"r", "w", "strict", "timeout_s"}:
        raise WrongTypeError(
            f"connect() got an unexpected keyword argument {min(unknown)!r}; the request options"
            " that it accepts are r, w, strict and timeout_s"
        )
    for option, value in defaults.items():
        if value is None:
            continue
        if option in ("r", "w"):
            quorum_of(option, value)
        elif option == "timeout_s":
            timeout_of(value)
        else:
            bool_of(option, value)
    joined = ",".join(choice.addresses) or None
    options = tuple(sorted(defaults.items()))
    arguments = ConnectArguments(
        choice.name or None, joined, token, resolver_of(resolver), coordination, transport, options
    )
    return replace(arguments, token_hint=hint_of(token)) if token and not is_only_way else arguments
