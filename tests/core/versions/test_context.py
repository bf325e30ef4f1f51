"""Tests of context tokens, which are valid only for the key and cluster that signed them."""

from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.versions.context import CLOCK_AT, ContextKeys
from dynamo_ray.core.versions.version import EMPTY_CLOCK
from tests.core.histories import dot, seen

CLUSTER, OLD, NEW = b"c" * 16, b"old secret", b"new secret"
KEYS = ContextKeys(CLUSTER, [OLD])
SEEN = seen(dot("a", 1), dot("b", 3))


def test_context_token_is_valid_for_the_key_it_was_signed_for() -> None:
    assert KEYS.open(b"cart", KEYS.token(b"cart", SEEN)) == SEEN
    assert KEYS.open(b"cart", KEYS.token(b"cart", EMPTY_CLOCK)) == EMPTY_CLOCK


def test_context_token_of_another_key_cluster_or_secret_is_rejected() -> None:
    token = KEYS.token(b"cart", SEEN)
    assert KEYS.open(b"art", token) is None
    assert ContextKeys(b"d" * 16, [OLD]).open(b"cart", token) is None
    assert ContextKeys(CLUSTER, [NEW]).open(b"cart", token) is None


def test_context_token_cannot_be_forged_by_shifting_the_boundary_between_key_and_clock() -> None:
    """The MAC covers the key's length, which fixes the boundary between key and clock."""
    token = KEYS.token(b"k", SEEN)
    moved = token[:CLOCK_AT] + SEEN[1:]
    assert KEYS.open(b"k" + SEEN[:1], moved) is None


def test_tokens_of_the_old_and_new_secret_are_both_valid_during_rotation() -> None:
    before, during, after = KEYS, ContextKeys(CLUSTER, [NEW, OLD]), ContextKeys(CLUSTER, [NEW])
    old, new = before.token(b"k", SEEN), during.token(b"k", SEEN)
    assert during.open(b"k", old) == during.open(b"k", new) == SEEN
    assert after.open(b"k", new) == SEEN
    assert after.open(b"k", old) is None
    assert before.open(b"k", new) is None


@given(st.binary(min_size=1, max_size=20), st.integers(1, 255))
def test_context_token_altered_in_any_byte_is_rejected(key: bytes, mask: int) -> None:
    token = KEYS.token(key, SEEN)
    for at in range(len(token)):
        altered = token[:at] + bytes([token[at] ^ mask]) + token[at + 1 :]
        assert KEYS.open(key, altered) is None
    for end in range(len(token)):
        assert KEYS.open(key, token[:end]) is None
    assert KEYS.open(key, token + b"\0") is None


@given(st.binary(max_size=80))
def test_random_bytes_are_rejected_as_a_context_token(token: bytes) -> None:
    assert KEYS.open(b"k", token) is None
