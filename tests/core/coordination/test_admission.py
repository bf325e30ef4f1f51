"""Tests of which requests a coordinator refuses to start, and of the error messages."""

from typing import Any

import pytest

from dynamo_ray.core.coordination.admission import EXPIRED, refusal
from dynamo_ray.core.messages.messages import ClientGet, Code
from dynamo_ray.core.settings import Limits
from tests.core.coordination.routes import put_of

LIMITS = Limits(batch_keys=3, batch_bytes=4, in_flight=2)
PUT = put_of(keys=[b"a", b"b"], values=[b"12", b"34"])
GET = ClientGet([b"k"] * 3)


@pytest.mark.parametrize("message", [PUT, GET, put_of(keys=[b"k"], values=[b"12345"])])
def test_batch_within_limits_and_single_large_value_are_admitted(message: Any) -> None:
    """An oversized value is checked later, per key, so that only its key fails."""
    assert refusal(message, False, 1, LIMITS) is None


@pytest.mark.parametrize(
    ("message", "text"),
    [
        (ClientGet([b"k"] * 4), "4 keys in one request; limits.batch_keys is 3, so split it"),
        (
            put_of(keys=[b"a", b"b"], values=[b"12", b"345"]),
            "5 bytes in one request; limits.batch_bytes is 4, so split it",
        ),
        ("nonsense", "expected a client request, got str"),
    ],
)
def test_batch_over_limit_or_unknown_message_is_refused_whole(message: Any, text: str) -> None:
    found = refusal(message, False, 0, LIMITS)
    assert found is not None and (found.code, found.text) == (Code.BAD_REQUEST, text)


def test_deletes_do_not_count_toward_the_byte_limit_of_a_batch() -> None:
    assert refusal(put_of(keys=[b"a", b"b"], values=[None, b"1234"]), False, 0, LIMITS) is None


def test_request_over_in_flight_limit_is_refused_as_overloaded() -> None:
    found = refusal(PUT, False, 2, LIMITS)
    assert found is not None and found.code == Code.OVERLOADED
    assert "2 requests in flight" in found.text


def test_expired_message_is_refused_as_expired_even_if_invalid() -> None:
    for message in (PUT, "nonsense"):
        assert refusal(message, True, 0, LIMITS) == EXPIRED


def test_client_below_its_share_is_admitted_over_in_flight_limit() -> None:
    assert refusal(PUT, False, 2, LIMITS, has_share=True) is None
    assert refusal("nonsense", False, 2, LIMITS, has_share=True) is not None
