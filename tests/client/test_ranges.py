"""Tests of how a client pages through a key range, using fake pages."""

import asyncio
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_ray.client import ranges
from dynamo_ray.client.ranges import AsyncRange, Range, RowBuffer, ScanCursor
from dynamo_ray.core.messages.ranges import ClientRange, RangeDone
from dynamo_ray.errors import UnavailableError
from tests.support.loopback import run

DEAD, ALIVE = 4500, 5500


class FakeStore:
    """A fake store with 4,500 deleted keys followed by 1,000 live ones.

    Every third key is missing when its value is fetched.
    """

    def __init__(self) -> None:
        self.asked = 0

    async def page(self, session: Any, request: ClientRange, *_: Any) -> RangeDone:
        self.asked += 1
        start = int(request.after) + 1 if request.after else 0
        looked_at = range(start, min(ALIVE, start + request.most))
        keys = [b"%04d" % number for number in looked_at if number >= DEAD]
        end = b"%04d" % looked_at[-1] if looked_at else request.after
        return RangeDone(keys, end, len(looked_at) < request.most, 2, 3)

    async def get_many(self, keys: Sequence[bytes]) -> dict[bytes, Any]:
        return {key: SimpleNamespace(found=int(key) % 3 != 0, value=b"") for key in keys}


@pytest.mark.parametrize("limit", [1, 2, 7, None])
def test_prefix_search_needs_few_requests_to_skip_many_deleted_keys(
    monkeypatch: pytest.MonkeyPatch, limit: int | None
) -> None:
    held = FakeStore()
    monkeypatch.setattr(ranges, "_page", held.page)
    alive = [b"%04d" % number for number in range(DEAD, ALIVE)]

    async def keys(position: ScanCursor) -> list[bytes]:
        return await position.keys(SimpleNamespace(), 0, 1.0, False)  # type: ignore[arg-type]

    async def rows(position: ScanCursor) -> list[tuple[bytes, Any]]:
        return await position.rows(lambda: keys(position), held.get_many)

    async def read() -> None:
        terms = b"", None, limit, False, None, None
        assert [key async for key in AsyncRange(ScanCursor(*terms), keys)] == alive[:limit]
        assert held.asked <= DEAD / ranges.KEYS_PER_PAGE + 2
        found = [key async for key, _ in AsyncRange(ScanCursor(*terms), rows)]
        assert found == [key for key in alive if int(key) % 3][:limit]

    asyncio.run(read())


class Pages:
    """A source of the numbers 0 to 99 in pages of ten, whose fourth page fails once."""

    def __init__(self) -> None:
        self.asked = self.failed = 0

    async def more(self, position: ScanCursor) -> list[int]:
        await asyncio.sleep(0.01)
        if self.asked == 3 and not self.failed:
            self.failed += 1
            raise UnavailableError(2, 1)
        self.asked += 1
        first = 10 * (self.asked - 1)
        return list(range(first, first + 10)) if first < 100 else []


def test_tasks_that_share_a_key_iterator_get_each_key_once() -> None:
    async def read() -> None:
        pages = Pages()
        rows = AsyncRange(ScanCursor(b"", None, None, False, None, None), pages.more)
        received: list[int] = []
        errors: list[UnavailableError] = []

        async def work() -> None:
            while True:
                try:
                    async for row in rows:
                        received.append(row)
                        await asyncio.sleep(0)
                except UnavailableError as error:
                    errors.append(error)
                else:
                    return

        working = [asyncio.ensure_future(work()) for _ in range(4)]
        await asyncio.sleep(0.005)
        working[0].cancel()  # it waits for the first page, which the others also need
        await asyncio.gather(*working[1:])
        assert received == list(range(100))
        assert len(errors) == 3, "every waiting task should get the error"

    run(read(), 10)


@pytest.mark.extended
@pytest.mark.parametrize("takes_part", [False, True])
def test_prefix_search_without_a_quorum_uses_the_most_complete_reply(
    monkeypatch: pytest.MonkeyPatch, takes_part: bool
) -> None:
    """The last retry has the least time left, so an earlier reply may be more complete."""
    best, hurried = (
        RangeDone([b"a"], b"a", True, 2, answered, lacking)
        for answered, lacking in ((1, 3), (0, 9))
    )
    replies = iter((best, hurried))

    async def answer(*_: Any) -> RangeDone:
        return next(replies, hurried)

    monkeypatch.setattr(ranges, "ask_channel", answer)
    times = SimpleNamespace(times=SimpleNamespace(timeout_s=5.0))
    session: Any = SimpleNamespace(settings=times, ordered=lambda: [None], own_fault=lambda: None)
    reading = ranges._page(session, ClientRange(b"", b"", 9), 0.5, takes_part)
    if takes_part:
        assert asyncio.run(reading) == best
    else:
        with pytest.raises(UnavailableError, match="3 partitions have fewer"):
            asyncio.run(reading)


@pytest.mark.parametrize("with_values", [False, True])
def test_interrupted_prefix_search_can_continue(
    monkeypatch: pytest.MonkeyPatch, with_values: bool
) -> None:
    """A page that finishes loading after a KeyboardInterrupt is not lost."""
    held, waited = FakeStore(), 0
    monkeypatch.setattr(ranges, "_page", held.page)

    async def more(position: ScanCursor) -> list[Any]:
        keys = partial(position.keys, SimpleNamespace(), 0, 1.0, False)  # type: ignore[arg-type]
        if not with_values:
            return await keys()
        return [key for key, _ in await position.rows(keys, held.get_many)]

    def fetch_more(rows: RowBuffer[bytes]) -> bool:
        nonlocal waited
        goes_on = asyncio.run(rows.fetch_more(more))
        waited += 1
        if waited % 2:
            raise KeyboardInterrupt
        return goes_on

    reading, found = (
        Range[bytes](ScanCursor(b"", None, None, False, None, None), fetch_more),
        list[bytes](),
    )
    while True:
        try:
            found.append(next(reading))
        except KeyboardInterrupt:
            continue
        except StopIteration:
            break
    assert found == [
        b"%04d" % number for number in range(DEAD, ALIVE) if not with_values or number % 3
    ]
