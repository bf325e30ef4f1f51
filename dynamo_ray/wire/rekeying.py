"""Moves an open connection to the key of a new secret, so that its requests are not interrupted.

Each side proves that it holds the new key, with a MAC that is valid only on this connection. No key
is ever sent, so the holder of an old token learns nothing. The role cannot change.
"""

import hmac
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from dynamo_ray.core.messages.kinds import REKEY, REKEYED
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.keys import key_id
from dynamo_ray.wire.options import ignore

TIMEOUT_S = 5.0


def request(connection: Connection, key: bytes) -> None:
    """Ask the server to move `connection` to `key`. Its `login` changes if that succeeds."""

    def on_reply(kind: int, fields: list[Any]) -> None:
        match fields:
            case [bytes(proof)] if hmac.compare_digest(proof, _proof(connection, key, REKEYED)):
                connection.login = replace(connection.login, key=key)

    fields = key_id(key), _proof(connection, key, REKEY)
    connection.call(REKEY, fields, on_reply, ignore, TIMEOUT_S)


def answer(
    connection: Connection, fields: list[Any], valid_keys: Mapping[bytes, tuple[str, bytes]]
) -> tuple[bytes, ...]:
    """Serve a REKEY request, and return the fields of the reply, which are empty for a refusal."""
    match fields:
        case [bytes(identifier), bytes(proof)] if identifier in valid_keys:
            role, key = valid_keys[identifier]
            is_proved = hmac.compare_digest(proof, _proof(connection, key, REKEY))
            if is_proved and role == connection.role:
                connection.login = replace(connection.login, key=key)
                return (_proof(connection, key, REKEYED),)
    return ()


def _proof(connection: Connection, key: bytes, kind: int) -> bytes:
    return hmac.digest(key, b"dynamo_ray/1 rekey %d " % kind + connection.login.binding, "sha256")
