"""Tests of the sorted key index, which must match a full sort after any sequence of changes."""

import random
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.replica import key_index as module
from dynamo_ray.core.replica.key_index import MAX_IDLE_MS, KeyIndex
from dynamo_ray.native import module as compiled
from dynamo_ray.native import new_map

Maps = list[dict[bytes, bytes]]

# A small alphabet gives many common prefixes. Keys may contain zero bytes, and may be longer than
# the prefix that is compared in one step.
_key = st.lists(st.sampled_from((b"\0", b"a", b"b", b"\xff", b"12345678")), max_size=4).map(
    b"".join
)
_keys = st.lists(_key, max_size=12)
_changes = st.lists(st.tuples(st.booleans(), st.booleans(), _keys), max_size=8)
KINDS = (dict, new_map)
native = pytest.mark.skipif(compiled() is None, reason="the fast path is not built")


def sorted_anew(maps: Maps, prefix: bytes, after: bytes, most: int) -> tuple[Any, Any]:
    rows = sorted((key, state) for of in maps for key, state in of.items())
    rows = [row for row in rows if row[0].startswith(prefix) and row[0] > after][:most]
    return [key for key, _ in rows], [state for _, state in rows]


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
@given(_changes, _key, _key, st.integers(0, 9))
def test_range_query_agrees_with_a_sorted_list_after_random_inserts_and_deletes(
    kind: Callable[[], dict[bytes, bytes]],
    changes: list[tuple[bool, bool, list[bytes]]],
    prefix: bytes,
    after: bytes,
    most: int,
) -> None:
    maps = [kind(), kind(), kind()]
    orders = KeyIndex(maps)
    for comes, is_settled, keys in changes:
        partitions = [len(key) % 3 for key in keys]
        for partition, key in zip(partitions, keys, strict=True):
            if comes:
                maps[partition][key] = b"state of " + key
            else:
                maps[partition].pop(key, None)
        orders.on_changed(partitions, keys)
        if is_settled:
            orders.build_step()
        assert orders.ranged(prefix, after, most) == sorted_anew(maps, prefix, after, most)
        assert orders.keys_after(1, after, most) == sorted_anew([maps[1]], b"", after, most)[0]


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("in_turn", [False, True])
def test_range_query_agrees_with_a_sorted_list_through_thousands_of_inserts_and_deletes(
    kind: Callable[[], dict[bytes, bytes]], in_turn: bool
) -> None:
    """Keys are either random, or appended in order and deleted oldest first, like timestamps."""
    rng, maps, created, new = random.Random(5), [kind()], 0, list[bytes]()
    orders, held = KeyIndex(maps), list[bytes]()
    for share in (1.0, 0.6, 0.4, 0.0, 0.9, 0.1):  # share of inserts among the changes
        for _ in range(8):
            for _ in range(500):
                if rng.random() < share or not held:
                    created += 1
                    key = b"%09d" % (created if in_turn else rng.randrange(10**9))
                    held += [key] if key not in maps[0] else []
                    maps[0][key] = b""
                else:
                    key = held.pop(0 if in_turn else rng.randrange(len(held)))
                    del maps[0][key]
                new.append(key)
            orders.on_changed([0] * len(new), new)
            new.clear()
            prefix, after = b"%d" % rng.randrange(10), b"%09d" % rng.randrange(10**9)
            wanted = sorted_anew(maps, b"", after, 700)
            assert orders.ranged(b"", after, 700) == wanted
            assert orders.ranged(prefix, b"", 9000) == sorted_anew(maps, prefix, b"", 9000)


@native
def test_remaining_keys_stay_sorted_after_deletions() -> None:
    """Deletions move other keys within the native table, which must not affect the order."""
    table: Any = new_map()
    table.update({b"%05d" % number: b"" for number in range(9000)})
    assert table.arrange(9000) == 0
    for number in range(0, 9000, 2):
        del table[b"%05d" % number]
    table.update({b"more %05d" % number: b"" for number in range(5000)})
    assert table.arrange(0) == 5000
    assert table.ranged([table], b"0001", b"", 3, False)[0] == [b"00011", b"00013", b"00015"]


@native
@pytest.mark.parametrize("new", [200, 900])
def test_range_query_is_correct_after_sorting_the_index_ran_out_of_memory(new: int) -> None:
    """Fail each allocation in turn, both when merging new keys and when sorting all keys."""
    memory, failed = pytest.importorskip("_testcapi"), 0
    for failing in range(30):
        table: Any = new_map()
        table.update({b"%05d" % (number * 7 % 2000): b"" for number in range(1000)})
        assert table.arrange(9000) == 0
        table.update({b"%05d" % (number * 7 % 2000): b"" for number in range(1000, 1000 + new)})
        assert table.arrange(0) == new
        memory.set_nomemory(failing, failing + 1)
        try:
            table.arrange(9000)
        except MemoryError:
            failed += 1
        finally:
            memory.remove_mem_hooks()
        assert table.ranged([table], b"", b"", 2000, False)[0] == sorted(table)
    assert failed > 1


@pytest.mark.parametrize("kind", KINDS)
def test_index_of_many_keys_is_built_in_several_short_steps(
    kind: Callable[[], dict[bytes, bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "KEYS_PER_SLICE", 40)
    maps = [kind() for _ in range(10)]
    orders = KeyIndex(maps)
    for number in range(700):
        maps[number % 10][b"%d" % (number * 7919 % 1000)] = b""
    slices = 1
    while not orders.build_step():
        slices += 1
    assert slices >= 10
    assert orders.ranged(b"5", b"", 1000) == sorted_anew(maps, b"5", b"", 1000)
    assert orders.build_step()


@pytest.mark.parametrize("kind", KINDS)
def test_sorted_key_index_is_freed_after_a_while_without_range_queries(
    kind: Callable[[], dict[bytes, bytes]],
) -> None:
    maps = [kind()]
    orders = KeyIndex(maps)
    maps[0].update({b"%d" % number: b"" for number in range(5000)})

    def is_kept() -> bool:
        if isinstance(maps[0], dict):
            return bool(orders._sorted_keys)
        table: Any = maps[0]
        return bool(table.arrange(0) == 0)

    orders.on_tick(0)
    orders.ranged(b"1", b"", 5)
    orders.on_tick(1000)
    orders.on_tick(1000 + MAX_IDLE_MS - 1)
    assert is_kept()
    orders.on_tick(1000 + MAX_IDLE_MS)
    assert not is_kept()
    assert orders.ranged(b"1", b"", 2)[0] == [b"1", b"10"]


@pytest.mark.parametrize("kind", KINDS)
def test_keys_added_after_a_sort_are_found(kind: Callable[[], dict[bytes, bytes]]) -> None:
    maps = [kind()]
    orders = KeyIndex(maps)
    for part in range(3):
        new = {b"%04d" % ((part + 3 * n) * 7 % 3000): b"" for n in range(1000)}
        maps[0].update(new)
        orders.on_changed([0] * len(new), list(new))
        for prefix, after in ((b"12", b""), (b"12", b"1250"), (b"0", b"0007"), (b"", b"2990")):
            wanted = sorted_anew(maps, prefix, after, 50)[0]
            assert orders.keys_after(0, after, 50, prefix) == wanted


@native
def test_listings_that_take_turns_with_changes_go_on_at_the_right_key() -> None:
    rng, maps = random.Random(5), [new_map() for _ in range(3)]
    index, afters = KeyIndex(maps), [b"", b"3", b"7"]
    for _ in range(600):
        for _ in range(rng.choice((0, 0, 5, 200))):
            key = b"%d" % rng.randrange(4000)
            held = maps[int(key) % 3]
            if held.pop(key, None) is None or rng.random() < 0.5:
                held[key] = b""
        turn, most = rng.choice((0, 0, 0, 1, 2)), rng.choice((1, 7, 40))
        found = index.ranged(b"", afters[turn], most)
        assert found == sorted_anew(maps, b"", afters[turn], most)
        afters[turn] = rng.choice(found[0][-3:] or [b""])
