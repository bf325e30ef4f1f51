"""Tests of which replies and unlogged promises must wait for an fsync of Paxos state."""

from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.registers import Registers

WATERMARK = [(0, META_KEY, b"higher watermark")]


def must_wait(registers, key):
    return not registers.reply(None, None, [(0, key)])


def test_garbage_collecting_a_key_delays_replies_about_that_key_only():
    registers = Registers([{b"removed": b"tombstone"}])
    registers.remove([(0, b"removed", None)], WATERMARK)
    assert must_wait(registers, b"removed") and not registers.promise((0, b"removed"), b"promise")
    assert not must_wait(registers, META_KEY)


def test_garbage_collection_does_not_reveal_an_earlier_unsynced_change_of_metadata():
    registers = Registers([{b"removed": b"tombstone"}])
    registers.put([(0, META_KEY, b"higher reserved ballot")])
    record = registers.remove([(0, b"removed", None)], WATERMARK)
    registers.put([(0, b"later", b"value")])
    assert must_wait(registers, META_KEY)
    assert len(registers.on_synced(record.position)) == 1
    assert not must_wait(registers, META_KEY)


def test_reply_about_a_key_that_changed_twice_waits_for_the_second_fsync():
    registers = Registers([{}])
    first = registers.put([(0, b"once", b"1"), (0, b"twice", b"1"), (0, META_KEY, b"1")])
    registers.put([(0, b"twice", b"2"), (0, META_KEY, b"2")])
    registers.on_synced(first.position)
    assert must_wait(registers, b"twice") and must_wait(registers, META_KEY)
    assert not must_wait(registers, b"once")
