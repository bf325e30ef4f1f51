"""Tests that the prefix benchmark rejects wrong results."""

import asyncio

import pytest

from benchmarks.questions.prefix_search_time import FOUND, key, measure, parts


class Dict:
    def __init__(self, count: int) -> None:
        self.keys = [one for part in parts(count) for one in part]

    async def find(self, prefix: bytes) -> list[bytes]:
        return [one for one in self.keys if one.startswith(prefix)]


def test_prefix_benchmark_fails_if_key_is_missing() -> None:
    whole = Dict(20_500)
    assert len(whole.keys) == len(set(whole.keys)) == 20_500
    assert len(asyncio.run(measure(whole, 20_500, 3, turn=1))) == 3
    whole.keys.remove(key(FOUND))
    with pytest.raises(AssertionError):
        asyncio.run(measure(whole, 2 * FOUND, 2, turn=1))
