"""The choice of a cluster, for Python and for every command.

Its name, address, token and data directory each come from an argument, else from the environment,
else from the profile. What the user gives is used or refused, never replaced by a looked-up value.
"""

import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dynamo_ray.client.bounds import KEY_BYTES, read_into
from dynamo_ray.cluster.arguments import wrong_type_text
from dynamo_ray.cluster.finding.running import only_cluster
from dynamo_ray.errors import (
    AuthenticationError,
    BadRequestError,
    ReadOnlyTokenError,
    WrongTypeError,
    shown,
)
from dynamo_ray.profiles.files import Profile, check_name, load_all, load_profile, user_path
from dynamo_ray.profiles.lookup import data_dir_of, data_dir_to_start
from dynamo_ray.wire.errors import TokenError
from dynamo_ray.wire.keys import (
    Credentials,
    client_credentials,
    client_token,
    is_read_only,
    read_only_token,
)

CLUSTER_VARIABLE, TOKEN_VARIABLE = "DYNAMO_RAY_CLUSTER", "DYNAMO_RAY_TOKEN"
# The beginning of a path that nothing has expanded, or of a URI.
_NOT_A_PATH = re.compile(r"[~$]|[a-z][a-z0-9+]*:/")


@dataclass(frozen=True, slots=True)
class Choice:
    """The name, addresses, token and data directory that the user has given.

    `name` is "" only if `addresses` select the cluster. `token` and `given_dir` are None if neither
    an argument nor the environment has them, and may then be looked up.
    """

    name: str
    addresses: tuple[str, ...] = ()
    token: str | None = field(default=None, repr=False)
    given_dir: Path | None = None

    def data_dir(self) -> Path:
        """Return the given data directory, or else that of the last start, or else the default."""
        return self.given_dir or data_dir_to_start(self.name)

    def profiles_at_addresses(self) -> list[Profile]:
        """Return the profiles that have the name, if one is given, and one of the addresses."""
        profiles = [load_profile(self.name)] if self.name else load_all()
        return [one for one in profiles if one and {*self.addresses} & {*one.addresses}]

    def token_for_addresses(self) -> str:
        """Return the given token, or else the profile's, or raise AuthenticationError."""
        if self.token:
            return self.token
        for profile in [load_profile(self.name)] if self.name else self.profiles_at_addresses():
            if profile:
                return profile.token
        raise AuthenticationError(
            f"connecting to {','.join(self.addresses)} needs the cluster's token, which"
            f" `dynamo-ray token` prints where the cluster was started; set {TOKEN_VARIABLE} to it,"
            " or pass token=... in Python"
        )

    def saved_tokens(self) -> list[str]:
        """Return the client tokens that the cluster's data directory has, or else its profile."""
        from dynamo_ray.cluster.directory import read_stored  # slow, and no client needs it

        if stored := read_stored(self.given_dir or data_dir_of(self.name), self.name):
            return [client_token(one) for one in stored.secrets]
        profile = load_profile(self.name)
        return [profile.token] if profile else []

    def check_token(self, client_tokens: Collection[str]) -> None:
        """Raise AuthenticationError if a token is given that belongs to none of `client_tokens`."""
        if self.token and self.token not in (*client_tokens, *map(read_only_token, client_tokens)):
            raise wrong_token(self.name, self.token)

    def check_may_change(self) -> None:
        """Raise ReadOnlyTokenError if the read-only token is given."""
        if self.token and is_read_only(self.token):
            raise ReadOnlyTokenError(
                f"{described(self.token)} is read-only, and this needs full access to the cluster;"
                " give the client token, or none"
            )

    def check_full_access(self, secrets: Iterable[bytes]) -> None:
        """Refuse a given token unless it is the client token of one of `secrets`.

        This is for calls that work through Ray or on files, where no member sees the token.
        """
        self.check_token([client_token(one) for one in secrets])
        self.check_may_change()


def choose(
    name: str | None = None,
    address: str | Sequence[str] | None = None,
    token: str | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    default_name: Callable[[], str] = only_cluster,
) -> Choice:
    """Validate the arguments that select a cluster, and fill in omitted ones from the environment.

    `default_name` is called if nothing selects a cluster. Raises BadRequestError, and
    AuthenticationError for a malformed token.
    """
    addresses = () if address is None else tuple(parse_addresses(address))
    if name is None and not addresses:
        name = os.environ.get(CLUSTER_VARIABLE) or default_name()
    name = "" if name is None else check_name(name)
    if token is None:
        token = os.environ.get(TOKEN_VARIABLE) or None
    if token is not None:
        credentials_of(token)
        token = token.strip()
    return Choice(name, addresses, token, None if data_dir is None else _folder_of(data_dir))


def _folder_of(given: str | os.PathLike[str]) -> Path:
    if not isinstance(given, str | os.PathLike):
        raise WrongTypeError(wrong_type_text("data_dir", given, "the path of a folder"))
    folder = user_path(given)
    if _NOT_A_PATH.match(str(folder)) and not os.path.lexists(folder):
        raise BadRequestError(
            f"the data directory begins with {folder.parts[0]!r}, which is no folder here; give the"
            " full path of a folder on a local disk"
        )
    return folder


def described(token: str) -> str:
    """Return the words for a given token in a message, which say where it came from."""
    is_from_variable = "" != token.strip() == os.environ.get(TOKEN_VARIABLE, "").strip()
    return f"the token in {TOKEN_VARIABLE}" if is_from_variable else "the given token"


def wrong_token(name: str, token: str) -> AuthenticationError:
    return AuthenticationError(
        f"{described(token)} is not one of cluster {name!r}, or has been revoked; give its current"
        " token, or none"
    )


@contextmanager
def token_variable(token: str | None) -> Iterator[None]:
    """Set or unset DYNAMO_RAY_TOKEN, for a command's calls of functions that take no token."""
    before = os.environ.pop(TOKEN_VARIABLE, None)
    if token:
        os.environ[TOKEN_VARIABLE] = token
    try:
        yield
    finally:
        os.environ.pop(TOKEN_VARIABLE, None)
        if before is not None:
            os.environ[TOKEN_VARIABLE] = before


def credentials_of(token: str) -> Credentials:
    """Derive credentials from a client token. Raises AuthenticationError if it is malformed."""
    if not isinstance(token, str):
        raise WrongTypeError(f"token must be a string (Cluster.token), not {type(token).__name__}")
    try:
        return client_credentials(token.strip())  # a token read from a file ends in a newline
    except TokenError as error:
        raise AuthenticationError(
            f"cannot authenticate with {described(token)}: {error}; the correct token is in"
            " `Cluster.token`"
        ) from error


def parse_address(text: str) -> tuple[str, int]:
    """Split "host:port" into (host, port). Raises BadRequestError if it is malformed."""
    host, _, port = text.strip().rpartition(":")
    is_port = port.isascii() and port.isdigit() and len(port) < 20 and 0 < int(port) < 65_536
    if not host or not is_port or any(map(str.isspace, host)) or "://" in host:
        raise BadRequestError(f"{shown(text)} is not an address; write it as host:port")
    return host.strip("[]"), int(port)


def parse_addresses(given: str | Sequence[str]) -> list[str]:
    several: list[Any] = []
    is_one = isinstance(given, str) or not isinstance(given, Iterable)
    read_into(several, [given] if is_one else given, KEY_BYTES, several.extend)
    if not all(isinstance(one, str) for one in several):
        raise WrongTypeError(f"{shown(given)} is not an address; write it as 'host:port'")
    addresses = [one.strip() for one in ",".join(several).split(",") if one.strip()]
    if not addresses:
        raise BadRequestError(f"the cluster address {given!r} is empty; write it as host:port")
    for one in addresses:
        parse_address(one)
    return addresses
