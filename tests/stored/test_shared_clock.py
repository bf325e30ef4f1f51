"""Tests that the stored clock of a shared value in use keeps its meaning.

`shared_clock/state.bin` is the state of a set, and is never regenerated. One writer was dated at
61 s. Another, whose item is live, was put back in the clock at 111 s.
`deleted.bin` is a set after `delete_key`, and `rewritten.bin` a concurrent copy with its item.
`erased.bin` is a set whose removed item a node has erased.
"""

from pathlib import Path

from dynamo_ray import shared_contents
from dynamo_ray.add_ons.crdt import encoding
from dynamo_ray.client.results import Found
from dynamo_ray.core.versions import pruning
from dynamo_ray.core.versions.duplicate_puts import visible_state
from dynamo_ray.core.versions.garbage import Due, Fate, fate_of
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.version import decode, hide_expired


def test_stored_dates_and_put_back_writers_of_a_shared_value_are_understood() -> None:
    state = decode((Path(__file__).parent / "shared_clock" / "state.bin").read_bytes())
    rows, (put_back, dated) = pruning.row_checksums(state), pruning.idle_writers(state)
    assert shared_contents(state.versions[0].payload) == {"milk"}
    assert rows[put_back] == pruning.IN_USE and pruning.last_put_back_ms(state.clock) == 111_000
    assert pruning.idle_since_ms(state.clock, dated, rows[dated]) == 61_000


def test_stored_delete_of_a_shared_value_still_removes_its_items() -> None:
    folder = Path(__file__).parent / "shared_clock"
    deleted, copy = ((folder / name).read_bytes() for name in ("deleted.bin", "rewritten.bin"))
    assert hide_expired(deleted, 1 << 42, keeps_deletes=True) == deleted
    assert fate_of(deleted, Due(1 << 42, 1 << 42, 2, b"")) == Fate.KEPT
    for state, items in ((deleted, None), (copy, {"eve"}), (merge(deleted, copy), set())):
        assert shared_contents(Found(visible_state(state, 1 << 42), b"", False).value) == items


def test_stored_sibling_from_which_a_node_has_erased_an_item_keeps_the_others() -> None:
    state = (Path(__file__).parent / "shared_clock" / "erased.bin").read_bytes()
    assert shared_contents(Found(state, b"", False).value) == {"x" * 5000, "milk", "tea"}
    assert [bool(encoding.decode(one.payload).erased) for one in decode(state).versions] == [
        True,
        False,
    ]


def test_stored_default_of_a_shared_dict_has_a_negated_time() -> None:
    found = Found((Path(__file__).parent / "shared_clock" / "default.bin").read_bytes(), b"", False)
    assert shared_contents(found.value) == {"visits": [1]}
    ((_, wall_ms, _),) = encoding.decode(found.value).entries()
    assert wall_ms < 0
