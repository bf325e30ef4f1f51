"""Tests that clients accept NumPy, Decimal and Fraction numbers like built-in ones."""

from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Any

import numpy as np
import pytest

from dynamo_ray.client.arguments import quorum_of, timeout_of, ttl_ms_of
from dynamo_ray.client.exact.arguments import amount_bytes, condition_of
from dynamo_ray.client.ranges import ScanCursor
from dynamo_ray.errors import BadRequestError, WrongTypeError

pytestmark = pytest.mark.filterwarnings("error")
DAY_S = 86_400


def limit_of(limit: Any) -> int | None:
    return ScanCursor("", None, limit, False, None, None)._left


@pytest.mark.parametrize(
    ("given", "means_ms"),
    [
        (np.int32(60 * DAY_S), 60 * DAY_S * 1000),
        (np.uint32(365 * DAY_S), 365 * DAY_S * 1000),
        (np.int16(70), 70_000),
        (np.uint8(60), 60_000),
        (np.array(60, "uint8"), 60_000),
        (np.float16(60.5), 60_500),
        (np.float32(1000.001), 1_000_001),
        (Decimal("1.001"), 1001),
        (Fraction(1, 4), 250),
        (1.001, 1001),
        (0.29, 290),
        (0.0001, 1),
    ],
)
def test_ttl_is_converted_exactly_from_any_number_type(given: Any, means_ms: int) -> None:
    assert ttl_ms_of(given) == means_ms
    assert type(ttl_ms_of(given)) is int


@pytest.mark.parametrize("given", [np.float16(2), np.float32(2), np.uint8(2), Decimal(2), 2])
def test_timeout_is_converted_to_float(given: Any) -> None:
    assert timeout_of(given) == 2
    assert type(timeout_of(given)) is float


@pytest.mark.parametrize("kind", [int, np.int8, np.uint8, np.int32, np.uint64])
def test_integer_arguments_are_converted_to_int(kind: Callable[[int], Any]) -> None:
    found = quorum_of("r", kind(100)), condition_of(False, kind(100)), limit_of(kind(100))
    assert found == (100, 100, 100)
    assert set(map(type, found)) == {int}
    assert amount_bytes(kind(100)) == b"100"


SPAN = np.timedelta64(60, "s")


@pytest.mark.parametrize("given", ["5", None, True, np.True_, SPAN, np.array([1, 2]), 1j, b"5"])
@pytest.mark.parametrize(
    "take", [timeout_of, ttl_ms_of, amount_bytes, limit_of, lambda one: quorum_of("r", one)]
)
def test_argument_that_is_no_number_is_refused(take: Any, given: Any) -> None:
    if given is None and take in (ttl_ms_of, limit_of):
        return  # None is valid here and means no limit
    with pytest.raises(WrongTypeError, match=r"^\w+ .*must be an? (number.*|integer), not \w+$"):
        take(given)


@pytest.mark.parametrize("given", [0, -1, 10**400, float("nan"), np.float32("inf")])
def test_duration_out_of_range_is_refused(given: Any) -> None:
    for take in (timeout_of, ttl_ms_of):
        with pytest.raises(BadRequestError, match="must be above 0"):
            take(given)
