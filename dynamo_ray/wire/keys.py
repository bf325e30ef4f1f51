"""Derives the authentication keys and the client token from the cluster's secret.

Members use the peer key, which allows all messages. Clients use the client key, which allows only
client requests and is handed out as a text token. Neither key reveals the secret or the other key.
The reader key, in the read-only token, is derived from the client key and does not reveal it.

Each key has a public id, which the connecting side sends to say which key it uses. This lets a
server accept both the old and the new keys while the secret is being rotated.
"""

import base64
import binascii
import hashlib
import hmac
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from dynamo_ray.wire.errors import TokenError

PEER = "peer"
CLIENT = "client"
READER = "reader"
SECRET_BYTES = 32
KEY_ID_BYTES = 8
# The prefixes make tokens recognisable to people and to secret scanners.
_TOKEN_PREFIX, _READER_PREFIX = "drc1.", "drr1."
_TOKEN_CHECK_BYTES = 4  # distinguishes a mistyped token from another cluster's token


@dataclass(frozen=True)
class Credentials:
    """The role and key to connect with, and the expected cluster id (None accepts any cluster).

    A member with another deployment id refuses `deployment_id`, unless one of them is empty.
    `accepts` gets the Identity of a member that has proved the key, and decides whether to use it.
    """

    role: str
    key: bytes = field(repr=False)
    cluster_id: bytes | None = None
    deployment_id: bytes = b""
    accepts: Callable[..., bool] | None = field(default=None, repr=False, compare=False)


def peer_credentials(
    secret: bytes, cluster_id: bytes | None = None, deployment_id: bytes = b""
) -> Credentials:
    return Credentials(PEER, peer_key(secret), cluster_id, deployment_id)


def client_credentials(token: str, cluster_id: bytes | None = None) -> Credentials:
    return Credentials(READER if is_read_only(token) else CLIENT, client_key(token), cluster_id)


def is_read_only(token: object) -> bool:
    return isinstance(token, str) and token.lstrip().startswith(_READER_PREFIX)


def peer_key(secret: bytes) -> bytes:
    return _derive(_valid_secret(secret), b"peer")


def client_token(secret: bytes) -> str:
    """Return the token with which clients authenticate. Treat it like a password."""
    return _encode(_TOKEN_PREFIX, _derive(_valid_secret(secret), b"client"))


def read_only_token(token: str) -> str:
    """Return the read-only token that belongs to a client token."""
    if is_read_only(token):
        return token
    return _encode(_READER_PREFIX, _derive(client_key(token), b"reader"))


def token_id(token: str) -> bytes:
    return key_id(client_key(token))


def rotation_ids(secrets: Sequence[bytes]) -> list[bytes]:
    """Return the public ids of the secrets' client tokens during a rotation, and otherwise []."""
    return [token_id(client_token(one)) for one in secrets] if len(secrets) > 1 else []


def _encode(prefix: str, key: bytes) -> str:
    return prefix + base64.urlsafe_b64encode(key + _checksum(key)).decode()


def client_key(token: str) -> bytes:
    """Return the key encoded in a client token. Raises TokenError if the token is malformed."""
    if not token.startswith((_TOKEN_PREFIX, _READER_PREFIX)):
        raise TokenError(
            f"the client token is invalid: it must start with {_TOKEN_PREFIX!r} or"
            f" {_READER_PREFIX!r}; copy it again in full"
        )
    try:
        content = base64.b64decode(token[len(_TOKEN_PREFIX) :], altchars=b"-_", validate=True)
    except binascii.Error, ValueError:
        raise TokenError(
            "the client token is incomplete or has invalid characters; copy it again in full"
        ) from None
    key, check = content[:-_TOKEN_CHECK_BYTES], content[-_TOKEN_CHECK_BYTES:]
    if len(key) != SECRET_BYTES or check != _checksum(key):
        raise TokenError("the client token is damaged (wrong checksum); copy it again in full")
    return key


def key_id(key: bytes) -> bytes:
    return _derive(key, b"id")[:KEY_ID_BYTES]


def tls_key(key: bytes) -> bytes:
    return _derive(key, b"tls")


def keys_by_id(secrets: Sequence[bytes]) -> dict[bytes, tuple[str, bytes]]:
    valid_keys = {}
    for secret in secrets:
        token = client_token(secret)
        clients = map(client_credentials, (token, read_only_token(token)))
        for one in (peer_credentials(secret), *clients):
            valid_keys[key_id(one.key)] = (one.role, one.key)
    return valid_keys


def _derive(key: bytes, purpose: bytes) -> bytes:
    return hmac.digest(key, b"dynamo_ray/1 " + purpose, "sha256")


def _checksum(key: bytes) -> bytes:
    return hashlib.sha256(b"dynamo_ray token" + key).digest()[:_TOKEN_CHECK_BYTES]


def _valid_secret(secret: bytes) -> bytes:
    if len(secret) != SECRET_BYTES:
        raise ValueError(
            f"the cluster's secret must be {SECRET_BYTES} bytes, not {len(secret)}; pass the whole"
            " secret as raw bytes"
        )
    return secret
