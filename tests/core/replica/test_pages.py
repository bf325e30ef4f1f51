"""Tests of reading a partition page by page while its keys change."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.anti_entropy import responder
from dynamo_ray.core.messages.repair import Copy, Enumerate, Scan
from dynamo_ray.core.replica import key_index, pages
from dynamo_ray.core.replica.merkle import BUCKETS, bucket_of
from dynamo_ray.core.replica.pages import is_ascending, page_of
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from tests.core.histories import dot, node_id, state, version

HELD = state(version(dot("a", 1), b"v"))


def of(*keys: bytes, partitions: int = 1) -> Replica:
    maps: list[dict[bytes, bytes]] = [dict.fromkeys(keys, HELD) for _ in range(partitions)]
    settings = Settings(partitions=partitions)
    return Replica(node_id("a"), settings, maps, frozenset({0}))


_keys = st.sets(st.binary(min_size=1, max_size=3), max_size=40)


@pytest.mark.extended
@given(_keys, _keys, _keys, st.integers(1, 7), st.booleans())
def test_keys_present_throughout_a_paged_read_are_read_once(
    held: set[bytes], come: set[bytes], go: set[bytes], size: int, is_scan: bool
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pages, "COPY_KEYS", size)
        patch.setattr(pages, "SCAN_KEYS", size)
        reader = of(*held)
        of_partition = reader.maps[0]
        after, read, due = b"", list[bytes](), set[bytes]()
        while True:
            page = page_of(reader, "co", (Scan if is_scan else Copy)(0, after), 1 << 20).message
            assert is_ascending(after, page.keys) and page.complete
            read += page.keys
            if len(page.keys) < page.size:
                break
            after = page.keys[-1]
            of_partition.update(dict.fromkeys(come, HELD))
            for key in go:
                of_partition.pop(key, None)
            reader.key_index.on_changed([0] * (len(come) + len(go)), [*come, *go])
            # Keys added after this page must appear on a later one, as this may be their only copy.
            due |= {key for key in come - go if key > after}
    assert len(set(read)) == len(read)
    assert due | (held - go) <= set(read) <= held | come


def test_partition_is_sorted_once_per_paged_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "COPY_KEYS", 10)
    sorts = []
    monkeypatch.setattr(
        key_index, "sorted", lambda keys: sorts.append(1) or sorted(keys), raising=False
    )
    reader = of(*(b"%03d" % i for i in range(100)))
    after = b""
    while page := page_of(reader, "co", Copy(0, after), 1 << 20).message.keys:
        after = page[-1]
    assert len(sorts) == 1


def test_abandoned_paged_read_hides_no_key_from_the_next_read() -> None:
    reader = of(*(b"%03d" % i for i in range(300)))
    held, orders = reader.maps[0], reader.key_index
    page_of(reader, "co", Copy(0, b""), 1 << 20)
    held.clear()
    held[b"after"] = HELD
    orders.on_changed([0] * 301, [*(b"%03d" % i for i in range(300)), b"after"])
    assert page_of(reader, "co", Copy(0, b"150"), 1 << 20).message.keys == [b"after"]


@pytest.mark.parametrize("every", [1, 3, 50])
def test_enumeration_scans_the_whole_partition_only_for_a_few_pages(
    monkeypatch: pytest.MonkeyPatch, every: int
) -> None:
    monkeypatch.setattr(responder, "PAGE_KEYS", 10)
    monkeypatch.setattr(responder, "MAX_SORTED_KEYS", 40)
    reader, buckets = of(*(b"%d" % i for i in range(1500))), list(range(0, BUCKETS, every))
    scans, keys_in, read = [], reader.forest.keys_in, [b""]
    monkeypatch.setattr(reader.forest, "keys_in", lambda *args: scans.append(1) or keys_in(*args))
    for _ in range(200):
        [reply] = responder.answer_comparison(reader, "co", Enumerate(0, buckets, read[-1]))
        read += reply.message.keys
        if reply.message.last:
            break
    assert read[1:] == sorted(key for key in reader.maps[0] if bucket_of(key) in buckets)
    assert len(scans) <= 5
