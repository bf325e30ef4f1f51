"""Tests that keys differ by role and by secret, and that damaged client tokens are refused."""

import hmac

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.wire.errors import TokenError
from dynamo_ray.wire.keys import (
    CLIENT,
    PEER,
    READER,
    client_credentials,
    client_key,
    client_token,
    key_id,
    keys_by_id,
    peer_credentials,
    peer_key,
)

secrets = st.binary(min_size=32, max_size=32)


@given(secrets)
def test_access_token_is_a_short_ascii_encoding_of_the_clients_authentication_key(
    secret: bytes,
) -> None:
    token = client_token(secret)
    key = hmac.digest(secret, b"dynamo_ray/1 client", "sha256")
    assert client_credentials(token).key == client_key(token) == key
    assert token == token.strip() and token.isascii() and len(token) < 64


@given(secrets, secrets)
def test_keys_differ_by_role_and_by_secret(one: bytes, other: bytes) -> None:
    keys = {peer_key(one), client_key(client_token(one)), one}
    assert len(keys) == 3
    if one != other:
        assert keys.isdisjoint({peer_key(other), client_key(client_token(other)), other})


def test_key_derivation_does_not_change_between_releases() -> None:
    """Nodes of different releases must interoperate, and clients keep their tokens for years."""
    secret = bytes(range(32))
    assert (
        peer_key(secret).hex() == "6e6055cf79abb26152f04e51379817e5780d62331f2e3a0660341250c15bc6f7"
    )
    assert client_token(secret) == "drc1.slblLG7FaqKyUUJVsWZKAoheX5VgMiS_Rw-Qa0FZ5O-Wch2a"
    assert key_id(peer_key(secret)).hex() == "dd24b858b60e3ba7"


SAME = str.maketrans("+/", "-_")  # both base64 alphabets are accepted


@given(secrets, st.integers(0, 100), st.characters(min_codepoint=33, max_codepoint=126))
def test_token_with_a_changed_character_is_refused(secret: bytes, place: int, char: str) -> None:
    token = client_token(secret)
    place %= len(token)
    damaged = token[:place] + char + token[place + 1 :]
    # "drr1." begins a read-only token, whose wrong key only the cluster can recognise.
    if damaged.translate(SAME) != token and not damaged.startswith("drr1."):
        with pytest.raises(TokenError):
            client_key(damaged)


@pytest.mark.parametrize(
    "text", ["", "drc1.", "hello", "drc1.é", "drc1." + "A" * 47, "drc1." + "A" * 48]
)
def test_invalid_token_is_refused(text: str) -> None:
    with pytest.raises(TokenError):
        client_key(text)


def test_truncated_token_is_refused() -> None:
    token = client_token(b"s" * 32)
    for length in range(len(token)):
        with pytest.raises(TokenError):
            client_key(token[:length])


@pytest.mark.parametrize("length", [0, 31, 33])
def test_secret_of_wrong_length_is_refused(length: int) -> None:
    with pytest.raises(ValueError, match="32 bytes"):
        peer_key(b"x" * length)
    with pytest.raises(ValueError, match="32 bytes"):
        client_token(b"x" * length)


def test_each_cluster_secret_yields_one_authentication_key_for_each_role() -> None:
    valid_keys = keys_by_id([b"a" * 32, b"b" * 32])
    assert sorted(role for role, _ in valid_keys.values()) == sorted([CLIENT, PEER, READER] * 2)
    assert valid_keys[key_id(peer_key(b"b" * 32))] == (PEER, peer_key(b"b" * 32))


def test_repr_of_credentials_hides_the_secret_key() -> None:
    credentials = peer_credentials(b"s" * 32)
    assert repr(credentials.key) not in repr(credentials)
    assert PEER in repr(credentials)
