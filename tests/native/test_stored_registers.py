"""Registers that C code stores are fsynced and rolled back like those that Python stores."""

import random

import pytest

from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.native import module, new_map

pytestmark = pytest.mark.skipif(module() is None, reason="the C library is not built")
KEYS = b"", b"1", b"2", b"3"  # the empty key holds a partition's metadata


def history(seed, registers):
    rng, position = random.Random(seed), 0
    for _ in range(200):
        if (chance := rng.random()) < 0.6:
            rows = [
                (rng.randrange(2), rng.choice(KEYS), rng.choice([None, rng.randbytes(9)]))
                for _ in range(rng.randrange(5))
            ]
            yield (record := registers.put(rows))
            position = record.position
        elif chance < 0.8:
            yield registers.on_synced(position - rng.randrange(3))
        else:
            yield registers.on_failed(True)
        stored = [list(one.items()) for one in registers.maps]
        yield stored, dict(registers.pending), list(registers.take_changed())


@pytest.mark.parametrize("map_type", [new_map, dict])
@pytest.mark.parametrize("seed", range(5))
def test_registers_are_stored_logged_and_rolled_back_alike_in_c_and_python(seed, map_type):
    in_c = Registers([map_type(), map_type()])
    in_c.store = module().store_registers
    assert list(history(seed, in_c)) == list(history(seed, Registers([{}, {}])))


@pytest.mark.parametrize("row", [(2, b"k", b""), (0, b"k"), (0, b"k", 1), (None, b"k", b"")])
def test_malformed_register_update_raises_and_stores_nothing(row):
    maps = [new_map()]
    with pytest.raises((IndexError, TypeError)):
        module().store_registers(maps, tuple([one] for one in (*row, None)), {}, {}, 1)
    assert not maps[0]
