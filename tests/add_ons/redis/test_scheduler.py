"""Tests of the state machine that turns Redis commands into operations on exact keys."""

from functools import partial

import pytest

from dynamo_ray.add_ons.redis.commands.table import COMMANDS
from dynamo_ray.add_ons.redis.commands.transactions import _run_if_unchanged
from dynamo_ray.add_ons.redis.logic.batch_queues import MAX_REPLY_BYTES, WRITES
from dynamo_ray.add_ons.redis.logic.budget import Budget, Budgets
from dynamo_ray.add_ons.redis.logic.jobs import Job, Step
from dynamo_ray.add_ons.redis.logic.scheduler import Scheduler
from dynamo_ray.add_ons.redis.replies import NULL_ARRAY
from dynamo_ray.add_ons.redis.session import Watch
from dynamo_ray.core.client.exact import MAX_KEYS
from dynamo_ray.core.messages.exact import IF_INTEGER, ExactDone, Kind, Outcome
from dynamo_ray.core.messages.messages import Code, Failure, Refused
from dynamo_ray.core.settings import MIB, Limits
from dynamo_ray.core.versions.expiry import KEEP_TTL

WALL_MS, TIMEOUT_S = 1_800_000_000_000, 4.0


def new_budget():
    return Budget(Budgets(lambda: 0.0, lambda call: None))


class Driver:
    def __init__(self, **limits):
        self.scheduler, self.now = Scheduler(b"12345", Limits(**limits)), 0.0

    def add(self, *lines):
        words = [line.encode().split() for line in lines]
        commands = [COMMANDS[one[0]] for one in words]
        steps = [Step(w[1], c.function, w, c.writes) for w, c in zip(words, commands, strict=True)]
        job = Job(steps, new_budget(), None, self.now + TIMEOUT_S)
        self.scheduler.add(job, any(step.writes for step in steps))
        return job

    def asks(self, after_s=0.0):
        self.now += after_s
        return self.scheduler.advance(self.now, WALL_MS)

    def answer(self, ask, *rows):
        """Reply with (end, version, value) for each row."""
        reply = ExactDone(*zip(*rows, strict=True), [0] * len(rows))
        self.scheduler.on_reply(ask, reply, self.now, WALL_MS)

    def fail(self, ask, code):
        count = len(ask.message.keys)
        failures = [Failure(at, code, 2, 0) for at in range(count)]
        reply = ExactDone([0] * count, [0] * count, [None] * count, [0] * count, 0, failures)
        self.scheduler.on_reply(ask, reply, self.now, WALL_MS)

    def replies(self, job):
        return job.replies if job in self.scheduler.finished else None

    def code(self, job):
        return str(self.replies(job)[0]).split()[0]


def operations(ask):
    message = ask.message
    return list(
        zip(message.kinds, message.values, message.conditions, message.ttls_ms, strict=True)
    )


def test_commands_that_need_no_old_value_are_written_without_a_read():
    driver = Driver()
    job = driver.add("SET a 1", "EXPIRE a 5", "INCR a", "GET a")
    driver.add("INCRBY b 7")
    (ask,) = driver.asks()
    assert operations(ask) == [(Kind.SET, b"2", None, 5000), (Kind.ADD, b"7", IF_INTEGER, 0)]
    assert driver.replies(job) is None
    driver.answer(ask, (Outcome.DONE, 1, None), (Outcome.DONE, 1, b"7"))
    assert driver.replies(job) == [b"OK", 1, 2, b"2"]


def test_queued_commands_on_a_key_share_one_read_and_one_conditional_write():
    driver = Driver()
    jobs = [driver.add("APPEND a x"), driver.add("APPEND a y")]
    (read,) = driver.asks()
    late = driver.add("APPEND a z")
    driver.answer(read, (Outcome.DONE, 8, b"v"))
    (write,) = driver.asks()
    assert operations(write) == [(Kind.SET, b"vxy", 8, KEEP_TTL)]
    assert driver.asks() == [] and not driver.scheduler.finished
    driver.answer(write, (Outcome.DONE, 9, None))
    assert [driver.replies(job) for job in (*jobs, late)] == [[2], [3], None]
    assert operations(*driver.asks())[0][0] == Kind.GET


def test_write_conflict_reruns_the_commands_on_a_new_read():
    driver = Driver()
    job = driver.add("SETNX a mine")
    driver.answer(*driver.asks(), (Outcome.DONE, 0, None))
    driver.answer(*driver.asks(), (Outcome.REFUSED, 4, b"theirs"))
    driver.answer(*driver.asks(), (Outcome.DONE, 4, b"theirs"))
    assert driver.replies(job) == [0]


def test_increments_merged_into_one_compare_and_set_are_resent_unmerged_on_a_conflict():
    driver = Driver()
    for line in ["INCR a"] * 10 + ["EXPIRE a 5"]:
        driver.add(line)
    driver.answer(*driver.asks(), (Outcome.DONE, 1, b"5"))
    (write,) = driver.asks()
    assert operations(write) == [(Kind.SET, b"15", 1, 5000)]
    driver.answer(write, (Outcome.REFUSED, 2, b"6"))
    assert driver.asks()[0].message.kinds == [Kind.ADD] * 10 + [Kind.EXPIRE]


def test_queued_overwrites_of_a_key_are_one_write_of_the_last_value():
    driver = Driver()
    jobs = [driver.add("SET a 1", "GET a"), driver.add("SET a 2 EX 5")]
    (write,) = driver.asks()
    assert operations(write) == [(Kind.SET, b"2", None, 5000)] and not driver.scheduler.finished
    driver.answer(write, (Outcome.DONE, 1, None))
    assert [driver.replies(job) for job in jobs] == [[b"OK", b"1"], [b"OK"]]


def test_queued_increments_of_a_key_are_sent_as_one_but_each_returns_its_own_running_total():
    driver = Driver()
    jobs = [driver.add(line) for line in ("INCR a", "DECRBY a 5", "INCRBY a 20", "INCR a")]
    (write,) = driver.asks()
    assert operations(write) == [(Kind.ADD, b"17", IF_INTEGER, 0)]
    driver.answer(write, (Outcome.DONE, 1, b"117"))
    assert [driver.replies(job) for job in jobs] == [[101], [96], [116], [117]]


def test_if_merged_increments_overflow_only_the_overflowing_command_fails():
    driver, held = Driver(), b"%d" % (2**63 - 2)
    fits, overflows = driver.add("INCR a"), driver.add("INCR a")
    driver.answer(*driver.asks(), (Outcome.REFUSED, 1, held))
    driver.answer(*driver.asks(), (Outcome.DONE, 1, held))
    driver.answer(*driver.asks(), (Outcome.DONE, 2, None))
    assert (driver.replies(fits), driver.code(overflows)) == ([2**63 - 1], "ERR")


@pytest.mark.parametrize(
    "lines", [(f"INCRBY a {2**63 - 1}", f"DECRBY a {2**63 - 1}"), ("SET a 1", "INCR a")]
)
def test_writes_are_not_merged_if_they_differ_in_kind_or_one_could_overflow(lines):
    driver = Driver()
    for line in lines:
        driver.add(line)
    assert len(operations(*driver.asks())) == 2


def test_timed_out_incrby_is_left_out_when_increments_are_merged():
    driver = Driver()
    driver.add("INCR a")
    late = driver.add("INCRBY a 10")
    late.deadline = -1.0
    assert operations(*driver.asks())[0][1] == b"1" and driver.code(late) == "OVERLOADED"


def test_delex_ifeq_deletes_only_the_version_that_it_read():
    driver = Driver()
    driver.add("DELEX a IFEQ mine")
    driver.answer(*driver.asks(), (Outcome.DONE, 8, b"mine"))
    assert operations(*driver.asks()) == [(Kind.DELETE, None, 8, 0)]


def test_watch_sees_the_change_of_an_earlier_command_in_the_same_batch():
    driver = Driver()
    driver.add("APPEND a x")
    guarded = driver.add("SET a mine")
    guard = partial(_run_if_unchanged, Watch(b"a", 8, float("inf")), guarded.steps, new_budget())
    guarded.steps = [guarded.steps[0]._replace(function=guard)]
    driver.answer(*driver.asks(), (Outcome.DONE, 8, b"v"))
    assert operations(*driver.asks())[0][1] == b"vx" and guarded.replies == [NULL_ARRAY]


def test_get_is_never_answered_by_a_read_that_was_sent_before_it():
    driver = Driver()
    driver.add("GET a")
    (first,) = driver.asks()
    job = driver.add("GET a")
    driver.answer(first, (Outcome.DONE, 1, b"old"))
    assert driver.replies(job) is None
    driver.answer(*driver.asks(), (Outcome.DONE, 2, b"new"))
    assert driver.replies(job) == [b"new"]


@pytest.mark.parametrize(
    "code, error",
    [
        (Code.UNKNOWN, "UNKNOWN"),
        (Code.TOO_LONG, "UNKNOWN"),
        (Code.UNAVAILABLE, "UNAVAILABLE"),
        (Code.NO_MEMORY, "OOM"),
    ],
)
def test_write_is_not_retried_after_a_final_failure(code, error):
    driver = Driver()
    job = driver.add("INCR a")
    driver.fail(*driver.asks(), code)
    assert driver.code(job) == error and driver.asks(1.0) == []


@pytest.mark.parametrize(
    "line, code", [("INCR a", Code.OVERLOADED), ("INCR a", Code.EXPIRED), ("GET a", Code.UNKNOWN)]
)
def test_command_refused_before_taking_effect_is_retried_until_its_deadline(line, code):
    driver, ids = Driver(), []
    job = driver.add(line)
    while driver.replies(job) is None:
        for ask in driver.asks(max(0, (driver.scheduler.wakes_at() or 0) - driver.now)):
            ids += ask.message.ids
            driver.scheduler.on_reply(ask, Refused(code, ""), driver.now, WALL_MS)
    assert driver.code(job) == "OVERLOADED" and TIMEOUT_S < driver.now < TIMEOUT_S + 0.1
    assert 10 < len(ids) < 1000 and (line == "GET a" or len(set(ids)) == len(ids))
    assert not driver.scheduler._writers and driver.scheduler.wakes_at() is None


def test_batched_write_omits_a_command_that_has_timed_out():
    driver = Driver()
    blocker = driver.add("SET a 0")
    (first,) = driver.asks()
    early = driver.add("APPEND a early")
    driver.now = 3.0
    later = driver.add("APPEND a later")
    driver.answer(first, (Outcome.DONE, 1, None))
    (read,) = driver.asks()
    driver.now = 5.0
    driver.answer(read, (Outcome.DONE, 1, b"0"))
    driver.answer(*driver.asks(), (Outcome.DONE, 1, b"0"))
    assert operations(*driver.asks())[0][1] == b"0later"
    assert (driver.replies(blocker), driver.code(early)) == ([b"OK"], "OVERLOADED")
    assert driver.replies(later) is None


def test_command_that_raises_unexpectedly_writes_nothing_and_does_not_fail_other_commands():
    driver = Driver()
    broken = driver.add("APPEND a x", "GET a")
    broken.steps[1] = broken.steps[1]._replace(function=lambda cell, words: 1 / 0)
    driver.add("APPEND a y")
    driver.answer(*driver.asks(), (Outcome.DONE, 1, b"v"))
    (write,) = driver.asks()
    driver.answer(write, (Outcome.DONE, 2, None))
    assert operations(write)[0][1] == b"vy" and driver.code(broken) == "ERR"


def test_slow_requests_hold_up_other_keys_only_briefly():
    driver = Driver()
    for n in range(WRITES.max_fresh):
        driver.add(f"SET hung{n} 1")
        assert len(driver.asks()) == 1
    driver.add("SET a 1")
    assert driver.asks() == [] and driver.scheduler.wakes_at() == WRITES.fresh_s
    assert len(driver.asks(WRITES.fresh_s)) == 1


@pytest.mark.parametrize("before, after, waits", [(1, 1, False), (20, 20, False), (20, 1, True)])
def test_write_batch_is_delayed_briefly_if_more_writes_are_expected(before, after, waits):
    driver = Driver()
    for n in range(before):
        driver.add(f"SET k{n} 1")
    (ask,) = driver.asks()
    driver.now = 0.004
    driver.answer(ask, *[(Outcome.DONE, 1, None)] * before)
    for n in range(after):
        driver.add(f"SET k{n} 2")
    assert [len(driver.asks()), len(driver.asks(0.002))] == [not waits, waits]


def test_operation_id_timestamps_do_not_go_back_when_a_node_reports_an_earlier_time():
    driver, times = Driver(), []
    for key, ahead_ms in (("a", 3_600_000), ("b", 100_000)):
        driver.add(f"INCR {key}")
        (ask,) = driver.asks()
        refusal = ExactDone(
            [0], [0], [None], [0], WALL_MS + ahead_ms, [Failure(0, Code.EXPIRED, 0, 0)]
        )
        driver.scheduler.on_reply(ask, refusal, driver.now, WALL_MS)
        (ask,) = driver.asks(0.01)
        times.append(int.from_bytes(ask.message.ids[0][:8]))
        driver.answer(ask, (Outcome.DONE, 1, b"1"))
    assert WALL_MS + 3_600_000 < times[0] <= times[1]


def test_operation_ids_use_the_new_time_and_stay_unique_if_the_clock_is_set_back():
    driver = Driver()
    driver.add("SET a 1")
    (ahead,) = driver.scheduler.advance(0.0, WALL_MS + 3_600_000)
    driver.add("SET b 1")
    ((*_, message),) = driver.asks()
    driver.answer(ahead, (Outcome.DONE, 1, None))
    assert int.from_bytes(message.ids[0][:8]) == WALL_MS
    assert message.ids[0][8:13] != ahead.message.ids[0][8:13]


def test_reads_are_retried_in_smaller_batches_if_the_reply_exceeds_the_size_limit():
    driver = Driver()
    for n in range(100):
        driver.add(f"GET k{n}")
    driver.fail(*driver.asks(), Code.TOO_LONG)
    sizes = [len(ask.message.keys) for ask in driver.asks(0.01)]
    assert sizes and max(sizes) * MIB <= MAX_REPLY_BYTES


@pytest.mark.parametrize("line", ["GET k%d", "SET k%d 1"])
@pytest.mark.parametrize("limits, most", [({}, MAX_KEYS), ({"batch_keys": 100}, 100)])
def test_batch_with_too_many_keys_is_split_into_two_requests(line, limits, most):
    driver = Driver(**limits)
    for n in range(most + 1):
        driver.add(line % n)
    assert [len(ask.message.keys) for ask in driver.asks()] == [most, 1]


def test_write_requests_stay_within_the_limit_on_their_bytes():
    driver, most = Driver(), Limits().batch_bytes // MIB
    for n in range(most + 1):
        driver.add(f"SET k{n} {'v' * MIB}")
    assert [len(ask.message.keys) for ask in driver.asks()] == [most, 1]
