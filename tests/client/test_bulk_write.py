"""Tests of bulk writes: order per key, limits on data in flight, and retries."""

import asyncio
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import pytest

from dynamo_ray.client import bulk_write
from dynamo_ray.client.bulk_write import (
    Failure,
    Item,
    Refusal,
    Tally,
    WriteOptions,
    read_in_thread,
    write_all,
)
from dynamo_ray.errors import (
    BatchError,
    ClusterFullError,
    DynamoError,
    UnavailableError,
    ValueTooLargeError,
)
from tests.support.loopback import run


class Recording:
    """A fake client that stores the values it gets and raises the errors listed in `failures`."""

    def __init__(self) -> None:
        self.values: dict[bytes, list[bytes]] = {}
        self.failures: dict[bytes, list[DynamoError]] = {}
        self.under_way = 0
        self.most_under_way = 0
        self.most_bytes = 0

    async def put_many(
        self, items: Mapping[bytes, bytes], *, contexts: Mapping[bytes, bytes], **options: Any
    ) -> None:
        self.under_way += 1
        self.most_under_way = max(self.most_under_way, self.under_way)
        self.most_bytes = max(self.most_bytes, sum(map(len, items.values())))
        await asyncio.sleep(0.001)
        self.under_way -= 1
        failed = {key: self.failures[key].pop() for key in items if self.failures.get(key)}
        for key in items.keys() - failed.keys():
            before = self.values.get(key, []) if key in contexts else []
            self.values[key] = [*before, items[key]]
        if failed:
            raise BatchError(failed)


def write_items(client: Recording, *items: Item | Refusal) -> Tally:
    return run(write_all(client, items, WriteOptions(), lambda tally: None))  # type: ignore[arg-type]


def test_last_value_of_duplicate_key_wins() -> None:
    client = Recording()
    items = [Item(b"k", str(i).encode()) for i in range(20)]
    assert write_items(client, *items).objects == 20
    assert client.values == {b"k": [b"19"]}


def test_retried_write_does_not_replace_later_write_of_same_key() -> None:
    client = Recording()
    client.failures[b"k"] = [UnavailableError(2, 1)]
    others = [Item(str(i).encode(), b"") for i in range(bulk_write.BATCH_KEYS)]
    write_items(client, Item(b"k", b"first"), *others, Item(b"k", b"last"))
    assert client.values[b"k"] == [b"last"]


def test_bulk_write_keeps_all_values_of_a_key_if_they_are_flagged_as_siblings() -> None:
    client = Recording()
    write_items(client, Item(b"k", b"0"), Item(b"k", b"1", True), Item(b"k", b"2", True))
    assert client.values == {b"k": [b"0", b"1", b"2"]}


def test_requests_and_bytes_in_flight_are_limited() -> None:
    client = Recording()

    def items() -> Iterator[Item]:
        for i in range(5000):
            yield Item(str(i).encode(), b"x" * 5000)

    tally = write_items(client, *items())
    assert (tally.objects, tally.bytes) == (5000, 25_000_000)
    assert client.most_under_way <= bulk_write.AT_ONCE
    assert client.most_bytes <= bulk_write.BATCH_BYTES + 5000


def test_items_that_fail_as_unavailable_are_retried() -> None:
    client = Recording()
    client.failures[b"k"] = [UnavailableError(2, 1), UnavailableError(2, 1)]
    tally = write_items(client, Item(b"k", b"v"), Item(b"other", b"v"))
    assert (tally.objects, tally.retried, tally.refused) == (2, 2, 0)


def test_bulk_write_reports_permanently_failed_items_without_retrying_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = Recording()
    client.failures[b"k"] = [ValueTooLargeError(1, 2)] * 9
    tally = write_items(client, Item(b"k", b"v"), Refusal("line 2", "no"), Item(b"other", b"v"))
    assert (tally.objects, tally.retried, tally.refused) == (1, 0, 2)
    assert {refusal.where for refusal in tally.refusals} == {"k", "line 2"}
    monkeypatch.setattr(bulk_write, "RETRY_FOR_S", -1.0)
    client.failures[b"k"] = [UnavailableError(2, 1)] * 9
    assert write_items(client, Item(b"k", b"v")).refused == 1


def test_bulk_write_counts_all_rejected_items_but_keeps_details_of_only_a_few(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(bulk_write, "MAX_REFUSALS", 3)
    tally = write_items(Recording(), *(Refusal(str(i), "no") for i in range(10)))
    assert (tally.refused, len(tally.refusals)) == (10, 3)


def test_bulk_write_propagates_an_unexpected_error_from_put_many() -> None:
    class Broken(Recording):
        async def put_many(self, *args: Any, **named: Any) -> None:
            raise RuntimeError("gone")

    with pytest.raises(RuntimeError, match="gone"):
        write_items(Broken(), Item(b"k", b"v"))


class Filling(Recording):
    """A fake client that accepts `room` keys and refuses all further ones."""

    room = 0
    lack: type[UnavailableError] = UnavailableError

    async def put_many(self, items: Mapping[bytes, bytes], **options: Any) -> None:
        await asyncio.sleep(0.001)
        full = list(items)[max(0, self.room - len(self.values)) :]
        self.values |= {key: [items[key]] for key in items if key not in full}
        if full:
            raise BatchError({key: self.failure(key) for key in full})

    def failure(self, key: bytes) -> DynamoError:
        return self.lack(2, 0)


class FullAndStrict(Filling):
    """A fake client that fills up, and reports one in 100 refused keys as too large."""

    lack = ClusterFullError

    def failure(self, key: bytes) -> DynamoError:
        return ValueTooLargeError(1, 2) if key.endswith(b"00") else super().failure(key)


class Full(Filling):
    lack = ClusterFullError


@pytest.mark.parametrize("kind", [Filling, Full, FullAndStrict])
def test_stalled_bulk_write_gives_up_and_reports_where_to_resume(
    monkeypatch: pytest.MonkeyPatch, kind: type[Filling]
) -> None:
    monkeypatch.setattr(bulk_write, "RETRY_FOR_S", 0.3)
    client = kind()
    client.room = 20 * bulk_write.BATCH_KEYS + 100
    items = (Item(b"%d" % i, b"v") for i in range(1_000_000))
    waits = []
    tally = run(
        write_all(client, items, WriteOptions(), lambda now: waits.append(now.waits_for)), 10
    )  # type: ignore[arg-type]
    assert type(tally.stopped) is client.lack and any(waits)
    assert tally.objects == client.room and 1 <= tally.left <= bulk_write.AT_ONCE
    # Resuming at `passed` skips no item and repeats only a few.
    assert all(b"%d" % i in client.values for i in range(tally.passed))
    assert client.room - tally.passed <= bulk_write.AT_ONCE * bulk_write.BATCH_KEYS


def test_bulk_write_continues_while_some_items_succeed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_write, "RETRY_FOR_S", 0.2)
    client = Recording()
    client.failures[b"10"] = [ValueTooLargeError(1, 2)]
    for i in range(1000, 3000, 100):
        client.failures[b"%d" % i] = [UnavailableError(2, 1)] * 99
    tally = write_items(client, *(Item(b"%d" % i, b"v") for i in range(3000)))
    assert (tally.stopped, tally.objects, tally.refused, tally.left) == (None, 2979, 21, 20)
    # Resuming retries the temporary failures, but not the permanent one before them.
    assert 1000 - bulk_write.BATCH_KEYS < tally.passed <= 1000


def test_items_refused_by_full_cluster_do_not_block_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One key per batch is refused. Only some of these are retried, alongside new batches."""
    monkeypatch.setattr(bulk_write, "BATCH_KEYS", 10)
    monkeypatch.setattr(bulk_write, "RETRY_FOR_S", 0.5)
    client, count = Recording(), 100 * bulk_write.MAX_RETRY_TASKS
    new = [b"%d" % i for i in range(5, count, 10)]
    client.failures = {key: [ClusterFullError(2, 0)] * 99 for key in new}
    tally = write_items(client, *(Item(b"%d" % i, b"v") for i in range(count)))
    assert (tally.stopped, tally.objects, tally.left) == (None, count - len(new), len(new))
    assert tally.passed == 0
    tries = [99 - len(left) for left in client.failures.values()]
    assert tries.count(1) > len(new) // 2 and max(tries) > 1


def test_bulk_write_reports_an_invalid_item_by_key_and_writes_the_others() -> None:
    tally = write_items(Recording(), Failure(b"k", ValueTooLargeError(1, 2)), Item(b"other", b"v"))
    assert (tally.objects, tally.refused, list(tally.failures)) == (1, 1, [b"k"])


@pytest.mark.extended
def test_slow_source_does_not_block_event_loop() -> None:
    """The source blocks until the event loop has run a callback, so it must be read in a thread."""
    awake = threading.Event()

    def slow() -> Iterator[Item]:
        yield Item(b"k", b"v")
        assert awake.wait(10)

    async def both() -> Tally:
        asyncio.get_running_loop().call_later(0.01, awake.set)
        return await write_all(
            Recording(), read_in_thread(slow()), WriteOptions(), lambda tally: None
        )  # type: ignore[arg-type]

    assert asyncio.run(both()).objects == 1


def test_error_while_reading_source_is_raised() -> None:
    def broken() -> Iterator[Item]:
        yield Item(b"k", b"v")
        raise OSError("gone")

    async def read() -> None:
        await write_all(Recording(), read_in_thread(broken()), WriteOptions(), lambda tally: None)  # type: ignore[arg-type]

    with pytest.raises(OSError, match="gone"):
        asyncio.run(read())
