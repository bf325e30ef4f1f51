"""Tests of the count of live keys, in dicts and in the tables of the fast path."""

import random
from typing import Any

import pytest

from dynamo_ray import native
from dynamo_ray.core.exact.ballots import encode_register
from dynamo_ray.core.exact.content import Content
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.node import census
from dynamo_ray.core.node.census import Census, scan_registers, scan_states
from dynamo_ray.core.versions.duplicate_puts import normalize_marks, visible_state, with_replaced
from dynamo_ray.core.versions.version import Kind, Version, decode, purged, values
from tests.core.histories import dot, state

NOW = 1000


@pytest.fixture(params=["dict", "table"])
def new_map(request: pytest.FixtureRequest) -> Any:
    if request.param == "table" and native.module() is None:
        pytest.skip("the C library is not in use")
    return dict if request.param == "dict" else native.new_map


def one(writer: str = "a", kind: int = Kind.VALUE, expiry_ms: int = 0, size: int = 1) -> Version:
    payload = b"" if kind == Kind.TOMBSTONE else b"v" * size
    return Version(dot(writer, 1), kind, 1, expiry_ms, writer.encode() * 16, payload)


def any_state(rng: random.Random) -> bytes:
    versions = []
    for writer in "abc"[: rng.choice([1, 1, 2, 3])]:
        kind, size = rng.choice([Kind.VALUE, Kind.VALUE, Kind.TOMBSTONE]), rng.choice([0, 5, 3000])
        version = one(writer, kind, rng.choice([0, NOW - 1, NOW, NOW + 1]), size)
        versions.append(purged(version) if rng.random() < 0.1 else version)
    encoded = state(*versions, also_seen=[dot("d", 3)] * (rng.random() < 0.3))
    repeated = [version.put_id for version in versions if rng.random() < 0.3]
    return normalize_marks(with_replaced(encoded, repeated))


@pytest.mark.extended
def test_live_key_count_equals_the_number_of_keys_that_a_read_finds(new_map: Any) -> None:
    rng, maps = random.Random(1), [new_map() for _ in range(8)]
    counter = Census(maps, scan_states)
    for step in range(1500):
        states, key = rng.choice(maps), b"%d" % rng.randrange(3)
        if step % 100 == 99:
            states.clear()
        elif rng.random() < 0.2:
            states.pop(key, None)
        else:
            states[key] = any_state(rng)
        now = NOW + rng.choice([-2, 0, 1])
        read = [values(decode(visible_state(x, now))) for each in maps for x in each.values()]
        assert counter.count(now)[:2] == (sum(map(bool, read)), False)


@pytest.mark.parametrize("partitions", [1, 50])
def test_live_key_count_of_a_large_node_is_estimated_from_a_sample_of_bounded_size(
    new_map: Any, partitions: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(census, "BUDGET", 4000)
    costs = []

    def scan(states: Any, wall_ms: int) -> census.Tally:
        costs.append((tally := scan_states(states, wall_ms)).cost)
        return tally

    expired, live = state(one(expiry_ms=NOW)), state(one())
    keys = {b"%d" % i: live if i % 10 else expired for i in range(20_000 // partitions)}
    counter = Census([keys if new_map is dict else _filled(keys)] * partitions, scan)
    number, is_estimate = counter.count(NOW)[:2]
    assert is_estimate and number == pytest.approx(18_000, rel=0.02)
    assert sum(costs) <= 3 * 4000
    costs.clear()
    assert counter.count(NOW + 1)[:2] == (number, True) and not costs
    assert counter.count(NOW - 1)[:2] == (20_000, True), "the clock was set back"
    assert counter.count(NOW + census.ESTIMATE_MS)[:2] == (number, True)


def _filled(keys: dict[bytes, bytes]) -> dict[bytes, bytes]:
    table = native.new_map()
    table.update(keys)
    return table


@pytest.mark.skipif(native.module() is None, reason="the C library is not in use")
def test_live_keys_are_counted_exactly_without_a_scan_if_none_has_a_ttl(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(census, "BUDGET", 1)
    kinds = state(one()), state(one(kind=Kind.TOMBSTONE)), state(one(expiry_ms=NOW))
    table = _filled({b"%d" % i: kinds[i % 3] for i in range(300)})
    table.update({b"%d" % i: kinds[0] for i in range(2, 300, 3)})
    assert Census([table, table.copy()], scan_states).count(NOW)[:2] == (400, False)


@pytest.mark.skipif(native.module() is None, reason="the C library is not in use")
def test_c_code_that_counts_deleted_and_expired_keys_tolerates_truncated_records() -> None:
    whole = with_replaced(state(one("a", expiry_ms=NOW), one("b", size=9)), [b"a" * 16])
    table: Any = _filled({b"%d" % size: whole[:size] for size in range(len(whole))})
    assert table.count_dead(NOW, 1)[0] == len(whole)
    for key in list(table):
        del table[key]
    assert (table.tombstones, table.expiring) == (0, 0)


def test_live_key_count_includes_only_paxos_registers_with_a_value(new_map: Any) -> None:
    contents = [Content(b"", 1).to_bytes(), Content(None, 2).to_bytes(), b""]
    registers = new_map()
    registers.update({b"%d" % i: encode_register(b"p", b"a", x) for i, x in enumerate(contents)})
    registers[META_KEY] = b"\xff" * 8
    assert Census([registers, new_map()], scan_registers).count(NOW)[:2] == (1, False)


def test_expired_value_of_a_linearizable_key_is_not_counted_as_live():
    content = Content(b"v", 1, ttl_ms=1000, since=NOW.to_bytes(8) + bytes(8))
    census = Census([{b"k": encode_register(b"2", b"1", content.to_bytes())}], scan_registers)
    assert [census.count(NOW + passed_ms).number for passed_ms in (1000, 1001)] == [1, 0]


@pytest.mark.parametrize("budget", [census.BUDGET, 1000])
@pytest.mark.parametrize(
    ("dead", "least", "most"),
    [(one(kind=Kind.TOMBSTONE), 50, 300), (one(expiry_ms=NOW, size=5000), 5000, 5400)],
)
def test_memory_is_split_by_the_size_of_live_and_dead_keys(
    new_map: Any, monkeypatch: pytest.MonkeyPatch, budget: int, dead: Version, least: int, most: int
) -> None:
    monkeypatch.setattr(census, "BUDGET", budget)
    states = new_map()
    states.update({b"%03d" % i: state(dead if i % 2 else one(size=1000)) for i in range(100)})
    found = Census([states] * 20, scan_states).count(NOW)
    assert 1000 < found.live_memory / 1000 < 1300 and least < found.dead_memory / 1000 < most
