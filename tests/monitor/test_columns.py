"""Tests that the compact time series storage returns the same numbers and uses little memory."""

import tracemalloc

import pytest

from dynamo_ray.monitor import columns
from dynamo_ray.monitor.columns import SUM, Block

SERIES = ("dynamo_request_seconds", "c1")


def _numbers(part: Block, place: int, **fits: str) -> list[float]:
    wanted = dict(enumerate(fits.values()))
    found = [list(column) for at, column in part.columns(SERIES, wanted) if at == place]
    assert len(found) == 1
    return found[0]


@pytest.mark.parametrize("is_packed", [False, True])
def test_stored_numbers_are_read_back(is_packed: bool) -> None:
    part = Block(0.0)
    for at in range(6):
        part.begin(float(at))
        if at in (1, 2, 4):
            part.put(SERIES, {(("get",), 3): at * 300, (("get",), SUM): at / 8, (("put",), 3): 7})
            part.put(SERIES, {(("get",), 3): 1})
    if is_packed:
        part.pack()
    assert part.known(SERIES) == bytes([0, 1, 1, 0, 1, 0])
    assert _numbers(part, 3, op="get") == [0, 301, 601, 0, 1201, 0]
    assert _numbers(part, SUM, op="get") == [0, 0.125, 0.25, 0, 0.5, 0]
    assert _numbers(part, 3, op="put") == [0, 7, 7, 0, 7, 0]
    assert part.known(("dynamo_keys", "n1")) == bytes(6)


def test_small_and_constant_numbers_take_little_memory() -> None:
    """Packing is tight enough that an hour of thirty busy members takes 12 MB."""

    def taken(numbers: list[int]) -> int:
        part = Block(0.0)
        for at, number in enumerate(numbers):
            part.begin(float(at))
            part.put(SERIES, {(("get",), place): number for place in range(100)})
        tracemalloc.start()
        try:
            part.pack()
            own = tracemalloc.take_snapshot().filter_traces([only_there])
            return sum(trace.size for trace in own.traces)
        finally:
            tracemalloc.stop()

    # Count only allocations in columns.py, because threads of other tests may allocate too.
    only_there = tracemalloc.Filter(True, columns.__file__)
    assert 100 * 300 < taken([at % 250 for at in range(300)]) < 100 * 450
    assert taken([5] * 300) < 100 * 50
