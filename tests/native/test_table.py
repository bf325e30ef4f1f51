"""Tests that the fast path's C hash table behaves like a dict from bytes to bytes."""

import gc
import random
import timeit
import tracemalloc
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.node.memory import estimate_memory
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import size_of
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.clock import Dot, clock
from dynamo_ray.core.versions.version import (
    COUNTER_AT,
    PAYLOAD_AT,
    Kind,
    State,
    Version,
    encode,
    is_simple,
)
from dynamo_ray.native import ENVIRONMENT, keys_of, module, new_map

pytestmark = pytest.mark.skipif(module() is None, reason="the C library is not built")

Map = dict[bytes, bytes]
KEY_EPOCH_AT = COUNTER_AT - 8


def simple(
    value: bytes = b"value",
    counter: int = 1,
    writer: bytes = bytes(30),
    kind: int = Kind.VALUE,
    wall_ms: int = 1_766_000_000_000,
    expiry_ms: int = 0,
) -> bytes:
    """Return an encoded state with a single version, as one put creates it."""
    version = Version(Dot(writer, counter), kind, wall_ms, expiry_ms, b"put id of 16 b..", value)
    return encode(State(clock({writer: counter}), (version,)))


# Sizes and numbers on both sides of each threshold, including those of the compact form.
NUMBERS = st.sampled_from((0, 1, 2**32 - 1, 2**32, 2**48 - 1, 2**48, 2**64 - 1))
WRITERS = st.tuples(st.sampled_from((b"n" * 22, b"m" * 22)), NUMBERS).map(
    lambda one: one[0] + one[1].to_bytes(8, "big")
)
STATES = st.builds(
    simple,
    value=st.sampled_from((0, 1, 100, 2047, 2048, 2049, 70_000)).map(bytes),
    counter=NUMBERS.filter(bool),
    writer=WRITERS,
    kind=st.sampled_from(Kind),
    wall_ms=NUMBERS,
    expiry_ms=NUMBERS,
)


# The value stored for a put id: a writer id and a counter.
DOTS = st.builds(lambda writer, counter: writer + counter.to_bytes(8, "big"), WRITERS, NUMBERS)


@pytest.mark.extended
@given(STATES | DOTS, st.sampled_from((1, 2, 255)))
def test_table_returns_exactly_the_bytes_that_were_stored(state: bytes, bits: int) -> None:
    """The table stores valid states, corrupted states and truncated states without change."""
    wrong = [
        state[:at] + bytes((state[at] ^ bits,)) + state[at + 1 :]
        for at in range(min(len(state), PAYLOAD_AT))
    ]
    short = [state[:size] for size in range(PAYLOAD_AT)]
    table = new_map()
    for number, one in enumerate((state, state[:-1], state + b"more", *wrong, *short)):
        key = b"k" * number
        table[key] = one
        assert table[key] == one and size_of([table]) == len(key) + len(one)
        del table[key]


KEYS = st.binary(max_size=2) | st.sampled_from((300, 70_000)).map(bytes)
CHANGES: dict[str, Callable[[Any, bytes, bytes], Any]] = {
    "set": lambda of, key, state: of.__setitem__(key, state),
    "delete": lambda of, key, state: of.__delitem__(key),
    "pop": lambda of, key, state: of.pop(key),
    "pop or": lambda of, key, state: of.pop(key, None),
    "default": lambda of, key, state: of.setdefault(key, state),
    "update": lambda of, key, state: of.update({key: state, b"more": b""}),
    "pairs": lambda of, key, state: of.update([(key, state), [b"more", state]]),
    "clear": lambda of, key, state: of.clear(),
    "get": lambda of, key, state: (of.get(key), of.get(key, 5), key in of, len(of)),
    "item": lambda of, key, state: of[key],
}


def outcome(of: Map, name: str, key: bytes, state: bytes) -> Any:
    """Apply the named operation, and return its result or a description of its KeyError."""
    try:
        return CHANGES[name](of, key, state)
    except KeyError as error:
        return "KeyError", error.args


@pytest.mark.extended
@given(st.lists(st.tuples(st.sampled_from(sorted(CHANGES)), KEYS, STATES | DOTS | st.binary())))
def test_table_behaves_like_a_dict(changes: list[tuple[str, bytes, bytes]]) -> None:
    table, twin = new_map(), dict[bytes, bytes]()
    for name, key, state in changes:
        assert outcome(table, name, key, state) == outcome(twin, name, key, state)
        assert table == twin and twin == table and (table != twin) is False
        assert list(table.items()) == list(twin.items()), "the order differs"
    assert list(table) == list(twin) and list(table.values()) == list(twin.values())
    assert (table.keys(), table.items()) == (twin.keys(), twin.items())
    assert table.copy() == dict(table) == twin
    table.update(table)
    (more := new_map()).update({b"more": b"before", b"other": b""})
    more.update(table)
    assert list(more.items()) == list(({b"more": b"before", b"other": b""} | twin).items())
    assert table == twin


@pytest.mark.extended
@pytest.mark.parametrize("keys", [10, 1000, 30_000])
def test_table_behaves_like_a_dict_while_it_grows_and_shrinks(keys: int) -> None:
    rng, table, twin = random.Random(keys), new_map(), dict[bytes, bytes]()
    states = [simple(rng.randbytes(rng.randrange(300))) for _ in range(20)]
    for share in (0.9, 0.5, 0.1, 0.0, 0.8):  # share of inserts among the operations
        for key in (b"%d" % rng.randrange(keys) for _ in range(2 * keys)):
            if rng.random() < share:
                table[key] = twin[key] = rng.choice(states)
            else:
                assert table.pop(key, None) == twin.pop(key, None)
        assert list(table.items()) == list(twin.items()) and size_of([table]) == size_of([twin])
        assert all(table[key] == state for key, state in twin.items())
        assert not any(b"%d" % key in table for key in range(keys) if b"%d" % key not in twin)


@pytest.mark.extended
@given(st.lists(KEYS, unique=True))
def test_clearing_the_table_does_not_change_a_key_list_obtained_earlier(keys: list[bytes]) -> None:
    table = new_map()
    table.update((key, simple()) for key in keys)
    listed = keys_of(table)
    table.clear()
    assert list(listed) == keys and len(listed) == len(keys)
    for part in (slice(1, 3), slice(None, None, -2), slice(5, 10**20), slice(-2, None)):
        assert listed[part] == keys[part]
    for at in range(-len(keys), len(keys)):
        assert listed[at] == keys[at]
    for beyond in (len(keys), -len(keys) - 1, 10**20):
        with pytest.raises(IndexError):
            listed[beyond]
    assert keys_of({b"key": b""}) == [b"key"]


def test_table_raises_error_if_its_keys_change_during_iteration() -> None:
    table = new_map()
    table.update((b"%d" % number, b"") for number in range(10))
    for key in table:
        table[key] = simple()  # replacing a value is allowed
    assert set(table.values()) == {simple()}
    for view in (table, table.keys(), table.values(), table.items()):
        with pytest.raises(RuntimeError, match="changed size during iteration"):
            for _ in view:
                table[b"%d" % len(table)] = b""
    looking = iter(table)
    next(looking)
    first, *rest = list(table)
    for key in rest * 2:  # same size in the end, but the keys have moved
        table[key] = table.pop(key, b"")
    with pytest.raises(RuntimeError):
        list(looking)
    with pytest.raises(RuntimeError):
        next(looking)
    assert first in table


def test_table_accepts_only_bytes() -> None:
    table: Any = new_map()
    for wrong in ("key", 5, None, bytearray(b"key"), (b"key",)):
        for act in (
            lambda wrong=wrong: table.get(wrong),
            lambda wrong=wrong: wrong in table,
            lambda wrong=wrong: table.__setitem__(wrong, b""),
            lambda wrong=wrong: table.__setitem__(b"key", wrong),
            lambda wrong=wrong: table.setdefault(b"key", wrong),
            lambda wrong=wrong: table.update([(wrong, b"")]),
        ):
            with pytest.raises(TypeError, match="bytes"):
                act()
    for wrong in ([5], [(b"key",)], [(b"key", b"", b"")], 5):
        with pytest.raises((TypeError, ValueError)):
            table.update(wrong)
    for few_or_many in ((), (b"key", b"", b"")):
        with pytest.raises(TypeError, match="get takes a key"):
            table.get(*few_or_many)
    assert table == {} and table != {b"key": b""} and table != [] and not table


def filled(of: Map, count: int) -> Map:
    """Add `count` keys to the map, each with a different writer id, and return the map."""
    state = simple(bytes(100))
    for number in range(count):
        of[b"key-%012d" % number] = (
            state[:KEY_EPOCH_AT] + number.to_bytes(8, "big") + state[COUNTER_AT:]
        )
    return of


def traced(act: Callable[[], Any]) -> tuple[Any, int]:
    """Call `act`, and return its result and the number of bytes that stay allocated."""
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    try:
        return act(), tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()


def left_by(act: Callable[[], Any]) -> tuple[Any, int]:
    """Call `act`, and return its result and the bytes still allocated by code in its file.

    The filter excludes allocations by other threads.
    """
    tracemalloc.start()
    try:
        result = act()
        # This empties the free lists, whose contents depend on earlier tests. The arguments of
        # Hypothesis's callback then enter them, so the collection runs in a frame of another file.
        timeit.timeit(gc.collect, number=1)
        in_file = tracemalloc.Filter(True, act.__code__.co_filename)
        own = tracemalloc.take_snapshot().filter_traces([in_file])
        return result, sum(trace.size for trace in own.traces)
    finally:
        tracemalloc.stop()


@pytest.mark.extended
@pytest.mark.parametrize("native", ["0", "1"])
@pytest.mark.usefixtures("python_allocator")
def test_counted_memory_matches_the_memory_of_the_keys(
    monkeypatch: pytest.MonkeyPatch, native: str
) -> None:
    monkeypatch.setenv(ENVIRONMENT, native)
    maps, taken = traced(lambda: [filled(new_map(), 20_000)])
    replica = Replica(bytes(8), Settings(partitions=1), maps, frozenset())
    replica.queue.held = size_of(maps)
    assert taken < estimate_memory(replica) < 1.25 * taken
    assert (taken < 200 * 20_000) == (native == "1")
    before = estimate_memory(replica)

    def remember() -> None:
        replica.puts.use_map_type(new_map)
        for i in range(20_000):
            replica.puts.remember([(b"%016d" % i, bytes(30) + i.to_bytes(8, "big"))])

    _, taken = traced(remember)
    assert 0.9 * taken < estimate_memory(replica) - before < 1.4 * taken
    assert (taken < 70 * 20_000) == (native == "1")


@pytest.mark.extended
@pytest.mark.usefixtures("python_allocator")
def test_table_frees_the_memory_of_deleted_keys() -> None:
    def emptied(how: Callable[[Map], Any]) -> Callable[[], Map]:
        def act() -> Map:
            table = filled(new_map(), 20_000)
            how(table)
            return table

        return act

    def delete_most(table: Map) -> None:
        for key in list(table)[:-100]:
            del table[key]

    table, taken = left_by(emptied(delete_most))
    assert len(table) == 100 and table.__sizeof__() < 50_000 and taken < 50_000
    table, taken = left_by(emptied(lambda table: table.clear()))
    assert table.__sizeof__() < 500 and taken < 500
    table, taken = traced(emptied(lambda table: [filled(table, 20_000) for _ in range(3)]))
    assert 0.8 * table.__sizeof__() < taken < table.__sizeof__()


def written_by(runs: int) -> Iterator[tuple[bytes, bytes]]:
    for run in range(runs):
        yield b"%d" % run, simple(writer=run.to_bytes(22, "little") + bytes(8))


@pytest.mark.extended
def test_table_holds_more_writer_ids_than_it_can_intern() -> None:
    """States of further writers are stored uncompressed, and unused numbers are reused."""
    most = 1 << 16
    for _ in range(2):
        table, few = new_map(), new_map()
        table.update(written_by(most + 1000))
        assert all(table[key] == state for key, state in written_by(most + 1000))
        few.update(islice(written_by(most + 1100), most + 1000, None))
        beyond = few.__sizeof__()
        table.clear()
        few.update(list(few.items()))
        assert few.__sizeof__() < beyond, "the freed numbers should be reused"


@pytest.mark.usefixtures("python_allocator")
def test_table_is_consistent_if_an_allocation_fails() -> None:
    memory = pytest.importorskip("_testcapi")
    state, long = simple(), simple(bytes(5000), writer=b"w" * 30)
    assert is_simple(state)
    failed = 0
    for size in (0, 5, 6, 7, 100):
        for failing in range(20):
            table = filled(new_map(), size)
            before = list(table.items())
            memory.set_nomemory(failing, failing + 1)
            try:
                table[b"one"] = state
                table[b"two"] = long
                has_failed = False
            except MemoryError:
                has_failed = True
            memory.remove_mem_hooks()
            expected = [*before, (b"one", state), (b"two", long)]
            assert list(table.items()) == expected[: len(table)]
            assert has_failed or len(table) == len(expected)
            failed += has_failed
    assert failed > 5


@pytest.mark.usefixtures("python_allocator")
def test_table_takes_new_keys_after_a_failed_shrink() -> None:
    memory = pytest.importorskip("_testcapi")
    for size in (70, 100, 130, 300):
        for failing in (0, 1, 2):
            table, twin = new_map(), dict[bytes, bytes]()
            for of in (table, twin):
                of.update((b"%d" % number, b"") for number in range(size))
            for key in list(twin)[:-10]:
                memory.set_nomemory(failing, failing + 1)
                del table[key]
                memory.remove_mem_hooks()
                del twin[key]
            for of in (table, twin):
                of.update((b"new %d" % number, b"") for number in range(size))
            assert list(table.items()) == list(twin.items())
            assert all(table.get(key) == state for key, state in twin.items())
