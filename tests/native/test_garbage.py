"""Tests that C and Python agree on self-contained versions, and on what is garbage."""

import random

import pytest

from dynamo_ray.core.messages.messages import Merge, Mint
from dynamo_ray.core.messages.ranges import strip_values
from dynamo_ray.core.replica.key_index import KeyIndex
from dynamo_ray.core.versions.duplicate_puts import with_replaced
from dynamo_ray.core.versions.garbage import Due, Garbage, garbage_in
from dynamo_ray.core.versions.pruning import idle_writers
from dynamo_ray.core.versions.self_contained import SELF_CONTAINED, last_expiry_ms
from dynamo_ray.core.versions.version import EMPTY_CLOCK, clock_of, decode, hide_expired
from dynamo_ray.native import new_map
from tests.core.histories import dot, read_of, state, ticket, version, writer
from tests.native.node_paths import NODES, WALL_MS, Served, compiled, frame_of, of_one_route

pytestmark = compiled


def random_state(rng):
    epochs = 1, 2, SELF_CONTAINED, SELF_CONTAINED + 1
    dots = [dot(node, rng.choice((1, 1, 2)), rng.choice(epochs)) for node in rng.sample("abc", 3)]
    versions = [
        version(one, rng.choice((None, b"v", bytes(3000))))._replace(
            wall_ms=rng.randint(1, 5), expiry_ms=rng.randint(0, 5), put_id=rng.randbytes(16)
        )
        for one in dots[: rng.randint(1, 2)]
    ]
    seen = [one._replace(counter=1) for one in dots if rng.random() < 0.3]
    found = hide_expired(state(*versions, also_seen=seen), rng.randint(0, 3))
    has_duplicate = len(versions) > 1 and rng.random() < 0.3
    return with_replaced(found, [versions[0].put_id]) if has_duplicate else found


@pytest.mark.extended
def test_table_finds_the_same_garbage_as_python():
    rng, table, kinds = random.Random(1), new_map(), set()
    table.update({b"%d" % number: random_state(rng) for number in range(300)})
    for _ in range(40):
        bounds = [writer(node, rng.choice((0, 1, SELF_CONTAINED))) for node in rng.sample("abc", 2)]
        times = rng.choice((-1, 1, 2, 3, 4, 60_003)), rng.randint(-1, 5), rng.randint(-1, 3)
        due = Due(*times, b"".join(sorted(bounds)))
        end, *found = table.garbage(-1, 300, *due)
        assert end == 0 and Garbage(*found) == garbage_in(table, list(table)[::-1], due)
        kinds |= {kind for kind, some in enumerate(found) if some}
    assert len(kinds) == len(Garbage._fields)


def test_table_counts_each_key_that_the_scan_for_clocks_must_see():
    rng, table, counts = random.Random(2), new_map(), set()
    for _ in range(500):
        table[b"k"] = random_state(rng)
        found = garbage_in(table, [b"k"], Due(rng.randint(1, 5), 0, 0, b""))
        is_alive = not (table.tombstones or table.expiring)
        assert table.unpacked == 1 or not (found.long_clocks or (found.expired and is_alive))
        counts.add(table.unpacked)
    del table[b"k"]
    assert counts == {0, 1} and table.unpacked == 0


def test_table_lists_states_without_their_values():
    rng, table = random.Random(3), new_map()
    table.update({b"%03d" % number: random_state(rng) for number in range(300)})
    keys, states = KeyIndex([table]).ranged_without_values(b"", b"", 300)
    assert keys == sorted(table) and max(map(len, states)) < 1000
    assert states == [strip_values(table[key]) for key in keys]


def test_scan_misses_no_key_although_the_table_shrinks_meanwhile():
    table, end = new_map(), -1
    expired = state(version(dot("a", 1), b"v")._replace(expiry_ms=1))
    table.update({b"%d" % number: expired for number in range(5000)})
    while end:
        end, droppable, *_ = table.garbage(end, 50, *Due(1, 0, 0, b""))
        for key in {*droppable, *list(table)[:70]}:
            del table[key]
    assert not table


@pytest.mark.extended
def test_puts_with_lifetimes_give_the_same_bytes_and_never_outlive_a_self_contained_state():
    keys, partitions = of_one_route(1)
    contained = taken = 0
    for seed in range(150):
        rng, contexts, minted = random.Random(seed), [None, None, EMPTY_CLOCK], set()
        plain, fast, other = Served(), Served(with_fast_path=True), Served(NODES[1])
        plain.replica.expired_ms = fast.replica.expired_ms = WALL_MS + rng.choice((0, 12))
        for turn in range(1, 9):
            value = rng.choice((b"v", b"v", b"v", None))
            ttl_ms = rng.choice((0, 5, *[10 + turn] * 8)) if value else 0
            minter = other if rng.random() < 0.3 else plain
            context = rng.choice(contexts) or read_of(minter.maps[partitions[0]].get(keys[0]))
            put_id = rng.randbytes(16) + rng.choice((b"", ticket(4 * turn + rng.randrange(9) * 32)))
            message = Mint(keys, partitions, [value], [context], [put_id], [ttl_ms])
            if minter is other:
                other.ask(frame_of(1, message))
                theirs = other.maps[partitions[0]][keys[0]]
                contexts.append(clock_of(theirs))
                minted.update(decode(theirs).versions)
                if rng.random() < 0.3:
                    continue
                message = Merge(keys, partitions, [theirs])
            assert plain.ask(frame_of(1, message)) == fast.ask(frame_of(1, message))
            assert plain.records() == fast.records()
            if held := plain.maps[partitions[0]].get(keys[0]):
                contexts.append(clock_of(held))
                minted.update(decode(held).versions)
                if seed % 5 == 0:
                    for node in plain, fast:
                        node.replica.pruned.add(keys[0], held, idle_writers(decode(held)))
                elif last_ms := last_expiry_ms(held):
                    covered = [one for one in minted if decode(held).clock.covers(one.dot)]
                    assert all(0 < one.expiry_ms <= last_ms for one in covered)
                    contained += len(covered) > 2
        taken += fast.taken
    assert contained > 100 and taken > 800
