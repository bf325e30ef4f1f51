"""The index, the log's state machine and the cache behind `exact.first_seen`."""

import random
from collections import defaultdict
from hashlib import blake2b

import pytest

from dynamo_ray.add_ons.first_seen.logic import cache, log, segments
from dynamo_ray.add_ons.first_seen.logic.callers import caller, named_caller
from dynamo_ray.add_ons.first_seen.logic.index import RECORD_BYTES, KeyIndex
from dynamo_ray.add_ons.first_seen.logic.log import Append, Read, Reply, SeenLog
from dynamo_ray.add_ons.first_seen.logic.messages import KeysAdded
from dynamo_ray.add_ons.first_seen.logic.segments import Entry
from dynamo_ray.core.messages.messages import Code, Refused

LOST = Refused(Code.UNKNOWN)


def digest(key):
    return blake2b(b"%d" % key, digest_size=16).digest()


def entry(who, keys):
    who = named_caller(who) if len(who) < 24 else who
    return Entry(who, b"".join(map(digest, keys)))


def of_run(task, attempt, process=b"proc", call=0):
    return caller(task, attempt, process, call.to_bytes(8, "big"))


def settle(machine, stored):
    """Perform the machine's effects on the dict `stored`, and return its answers by address."""
    answers, effects = {}, machine.advance(0)
    while effects:
        effect = effects.pop(0)
        if isinstance(effect, Reply):
            answers[effect.to] = effect.message
        else:
            effects += finish(machine, effect, perform(effect, stored))
        effects += machine.advance(0)
    return answers


def perform(effect, stored):
    if isinstance(effect, Read):
        return [stored.get(effect.first + n) for n in range(effect.count)]
    is_absent = effect.number not in stored
    stored.setdefault(effect.number, effect.segment)
    return is_absent


def finish(machine, effect, result):
    return (machine.on_read if isinstance(effect, Read) else machine.on_appended)(result)


def ask(machine, stored, who, keys):
    machine.on_add_keys("me", entry(who, keys), 1)
    answer = settle(machine, stored)["me"]
    return list(answer.flags) if isinstance(answer, KeysAdded) else answer


def test_index_of_seen_keys_behaves_like_a_dict_and_keeps_its_hash_buckets_small():
    index, model, rng = KeyIndex(), {}, random.Random(1)
    for call in range(300):
        keys = rng.sample(range(20_000), rng.choice((1, 7, 200)))
        assert index.holders(list(map(digest, keys))) == list(map(model.get, keys))
        index.add(one := entry(b"%d" % call, keys))
        model.update(dict.fromkeys(keys, one.caller))
    assert max(map(len, index._buckets)) < 130 * RECORD_BYTES


def test_concurrent_deduplication_requests_share_one_log_append_and_only_the_first_claims_a_key():
    machine, stored = SeenLog(2**20), {}
    machine.on_add_keys("a", entry(b"a", [1, 2]), 1)
    machine.on_add_keys("b", entry(b"b", [2, 3]), 1)
    machine.on_add_keys("a again", entry(b"a", [1, 2]), 1)
    answers = settle(machine, stored)
    assert [list(one.flags) for one in answers.values()] == [[1, 1], [0, 1], [1, 1]]
    assert list(map(segments.decode, stored.values())) == [[entry(b"a", [1, 2]), entry(b"b", [3])]]


@pytest.mark.parametrize("missing_bytes, sizes", [(0, [2, 1]), (1, [1, 1, 1])])
def test_requests_are_batched_into_one_log_segment_only_while_it_fits_in_a_single_stored_value(
    missing_bytes, sizes
):
    entries, stored = [entry(b"a", [key]) for key in range(3)], {}
    machine = SeenLog(len(segments.encode(entries[:2])) - missing_bytes)
    for one in entries:
        machine.on_add_keys("a", one, 1)
    settle(machine, stored)
    assert [len(segments.decode(one)) for one in stored.values()] == sizes


def test_key_is_reported_as_new_only_after_its_log_segment_is_stored():
    machine = SeenLog(2**20)
    machine.on_add_keys("a", entry(b"a", [1]), 1)
    machine.advance(0)
    machine.on_read([None])
    assert [type(effect) for effect in machine.advance(0)] == [Append]
    assert machine.on_failed(LOST) == [Reply("a", LOST)]
    assert ask(machine, {}, b"b", [1]) == [1]


def test_data_appended_while_the_log_is_being_read_is_not_skipped():
    stored = {n: segments.encode([entry(b"old", [n])]) for n in range(3)}
    machine = SeenLog(2**20)
    machine.on_add_keys("a", entry(b"a", [1]), 1)
    for page in ([stored[0]], [None, stored[2]]):  # the gets of a page are not one snapshot
        machine.advance(0)
        machine.on_read(page)
    assert settle(machine, stored) == {"a": KeysAdded(b"\0")}


def test_keys_seen_before_are_answered_from_memory():
    machine, stored = SeenLog(2**20), {}
    ask(machine, stored, b"a", [1, 2])
    machine.on_add_keys("b", entry(b"b", [2, 1]), 1)
    assert machine.advance(0) == [Reply("b", KeysAdded(b"\0\0"))]


def test_retried_task_is_not_told_that_its_own_keys_are_duplicates_even_if_it_rebatches_them():
    machine, stored = SeenLog(2**20), {}
    assert ask(machine, stored, of_run(b"other", 0), [9]) == [1]
    assert ask(machine, stored, of_run(b"task", 0, call=1), [1, 2, 9]) == [1, 1, 0]
    assert ask(machine, stored, of_run(b"task", 0, call=2), [2, 3]) == [0, 1]
    machine = SeenLog(2**20)
    assert ask(machine, stored, of_run(b"task", 1, call=3), [3, 2, 9]) == [1, 1, 0]
    assert ask(machine, stored, of_run(b"task", 1, call=4), [1, 2]) == [1, 0]
    assert ask(machine, stored, of_run(b"task", 0, call=5), [1]) == [0], "an outdated run"
    assert ask(machine, stored, of_run(b"task", 1, b"next", 6), [1]) == [1], "a restarted actor"


@pytest.mark.parametrize("seed", range(40))
def test_each_key_is_new_for_exactly_one_call_whichever_coordinators_serve_it(seed):
    """Coordinators restart, requests fail, and appends with an unknown outcome land late."""
    rng, stored = random.Random(seed), {}
    machines = [SeenLog(200) for _ in range(3)]
    calls = {b"%d" % n: rng.sample(range(60), rng.randint(1, 6)) for n in range(30)}
    in_flight, late, answers = [], [], defaultdict(set)

    def handle(machine, effects):
        for effect in [*effects, *machine.advance(0)]:
            if not isinstance(effect, Reply):
                in_flight.append([machine, effect])
            elif isinstance(effect.message, KeysAdded):
                answers[effect.to].add(effect.message.flags)

    for _ in range(400):
        chance = rng.random()
        if chance < 0.25:
            who, machine = rng.choice(list(calls)), rng.choice(machines)
            handle(machine, machine.on_add_keys(who, entry(who, calls[who]), 1))
        elif chance < 0.28:
            machines[rng.randrange(3)] = SeenLog(200)
        elif chance < 0.33 and late:
            perform(late.pop(rng.randrange(len(late))), stored)
        elif in_flight:
            machine, effect, *result = in_flight.pop(rng.randrange(len(in_flight)))
            if chance < 0.42:
                late.append(effect)
                handle(machine, machine.on_failed(LOST))
            elif result:
                handle(machine, finish(machine, effect, *result))
            else:
                in_flight.append([machine, effect, perform(effect, stored)])
    last, granted = SeenLog(200), []
    for who, keys in calls.items():
        answers[who].add(bytes(ask(last, stored, who, keys)))
        (flags,) = answers[who]
        granted += [key for key, flag in zip(keys, flags, strict=True) if flag]
    assert sorted(granted) == sorted({key for keys in calls.values() for key in keys})
    assert max(map(len, stored.values())) <= 200


def test_long_log_is_loaded_in_bounded_steps_while_callers_are_told_to_ask_again():
    sizes = [1] * 600 + [4000] * 6
    keys = iter(range(10**6))
    stored = {
        n: segments.encode([entry(b"old", [next(keys) for _ in range(size)])])
        for n, size in enumerate(sizes)
    }
    machine, reads = SeenLog(2**20), 0
    machine.on_add_keys("early", entry(b"new", [0]), 1)
    machine.on_add_keys("late", entry(b"new", [sum(sizes) - 1, -1]), 9)
    replies, (effect,) = [], machine.advance(0)
    while isinstance(effect, Read):
        before, reads = machine.index.count, reads + 1
        machine.on_read(perform(effect, stored))
        assert (machine.index.count - before) * 16 < 2 * log.STEP_BYTES
        *more, effect = machine.advance(2)
        replies += more
    assert replies == [Reply("early", KeysAdded(None))] and reads < 20
    assert machine.on_appended(True) == [Reply("late", KeysAdded(b"\0\1"))]


def test_request_times_out_if_its_deadline_passes_while_the_deduplication_log_is_being_loaded():
    machine = SeenLog(2**20)
    machine.on_add_keys("a", entry(b"a", [1]), 1)
    machine.advance(0)
    assert machine.advance(1) == [Reply("a", log.TIMED_OUT)]


@pytest.mark.parametrize("damage", [lambda s: s[:-1], lambda s: b"\2" + s[1:], lambda s: b""])
def test_damaged_log_segment_fails_requests_instead_of_reporting_old_keys_as_new(damage):
    stored = {0: damage(segments.encode([entry(b"a", [1])]))}
    assert ask(SeenLog(2**20), stored, b"b", [1]) == log.DAMAGED


def test_full_set_refuses_new_keys_and_still_answers_for_known_ones(monkeypatch):
    monkeypatch.setattr(log, "MAX_INDEX_BYTES", 50)
    machine, stored = SeenLog(2**20), {}
    assert ask(machine, stored, b"a", [1, 2]) == [1, 1]
    assert ask(machine, stored, b"b", [3]) == log.TOO_LARGE
    assert ask(machine, stored, b"b", [1]) == [0]


def test_request_to_add_keys_gets_a_busy_reply_if_the_queue_is_full():
    machine = SeenLog(2**20)
    refused = [machine.on_add_keys(n, entry(b"a", [n]), 1) for n in range(log.MAX_WAITING + 1)]
    assert not any(refused[:-1]) and refused[-1] == [Reply(log.MAX_WAITING, log.BUSY)]


def test_cache_evicts_deduplication_sets_after_long_disuse_or_when_it_is_too_big(monkeypatch):
    logs = cache.LogCache(2**20)
    idle, busy, used = (logs.use((name, 1), 0) for name in (b"idle", b"busy", b"used"))
    busy.on_add_keys("a", entry(b"a", [1]), 10**9)
    logs.use((b"used", 1), cache.IDLE_S - 1)
    logs.evict(cache.IDLE_S)
    assert (
        logs.use((b"used", 1), cache.IDLE_S) is used
        and logs.use((b"busy", 1), cache.IDLE_S) is busy
    )
    latest = logs.use((b"idle", 1), cache.IDLE_S)
    assert latest is not idle
    monkeypatch.setattr(cache, "MAX_INDEX_BYTES", 1)
    logs.evict(cache.IDLE_S)
    assert logs.size == 2 * cache.LOG_BYTES and logs.use((b"idle", 1), cache.IDLE_S) is latest


def test_log_segments_keep_their_byte_format_and_key_names_across_releases():
    segment = bytes.fromhex(
        "01a0481c007e0e4cd00000000000000000000000000000000000000002"
        "cea3878a334b240469d159ff840b64344129e2a8044a57ce7635fd6023661cd6"
    )
    assert segments.segment_key(b"log:", 7) == b"log:000000000007"
    assert segments.decode(segment) == [entry(b"batch-1", [1, 2])]
    assert segments.encode(segments.decode(segment)) == segment
