"""Tests that a SET or INCR without a job behaves exactly like the same command with one."""

from random import Random
from types import SimpleNamespace

import pytest

from dynamo_ray.add_ons.keys import SCRIPTS_PREFIX
from dynamo_ray.add_ons.redis.commands.table import COMMANDS
from dynamo_ray.add_ons.redis.logic.batch_queues import PlainWrite
from dynamo_ray.add_ons.redis.logic.cell import Cell, NeedsRead
from dynamo_ray.add_ons.redis.logic.jobs import QuickJob, Step
from dynamo_ray.add_ons.redis.logic.scheduler import Scheduler
from dynamo_ray.add_ons.redis.parser import SHORT_BYTES, Parser
from dynamo_ray.add_ons.redis.plain_writes import plain_write
from dynamo_ray.core.messages.exact import ExactDone, Kind, Outcome
from dynamo_ray.core.messages.messages import Code, Failure, Refused
from dynamo_ray.core.settings import Limits
from tests.add_ons.redis.harness import request

WALL_MS, LIMITS = 1_800_000_000_000, Limits(key_bytes=64, value_bytes=32)
NAMES = "SET set INCR incr INCRBY incrby DECR".split()
KEYS = "a", "a\r", "$1", "", "k" * 64, "k" * 65, "langgraph/head/t", SCRIPTS_PREFIX + b"0" * 40
VALUES = 1, 0, -3, "07", "", "\r\n", "9" * 18, "9" * 19, "v" * 32, "v" * 33, "v" * SHORT_BYTES
COMMANDS_ON_A_KEY = "SET {} 5", "INCR {}", "INCRBY {} 3", "APPEND {} 1", "GET {}"
CODES = Code.OVERLOADED, Code.EXPIRED, Code.UNKNOWN, Code.UNAVAILABLE


def parsed_write(data):
    parser = Parser(SHORT_BYTES)
    parser.feed(data)
    words = parser.next_command(True)
    command, cell = COMMANDS[words[0].upper()], Cell(words[1], LIMITS, WALL_MS)
    assert command.accepts(words) and not parser.held_bytes
    try:
        command.function(cell, words)
    except NeedsRead as needed:
        return command.name, cell.key, needed.shortcut
    return command.name, cell.key, cell.write()


def test_fast_path_builds_the_same_write_as_the_slow_path_for_any_fuzzed_input_it_accepts():
    rng, names = Random(1), set()
    for _ in range(20_000):
        data = request(
            rng.choice(NAMES), rng.choice(KEYS), *rng.choices(VALUES, k=rng.randint(0, 2))
        )
        if rng.random() < 0.6:
            at, junk = rng.randint(0, len(data)), rng.choice([b"", b"1", b"\r\n", data])
            data = data[:at] + junk + data[at + rng.choice([0, 1, 2, 99]) :]
        if plain := plain_write(data, LIMITS):
            assert plain == parsed_write(data)
            names.add(plain[0])
    assert names == {"set", "incr", "incrby"}


def random_reply(rng, kinds):
    if rng.random() < 0.1:
        return Refused(rng.choice(CODES), "")
    count = len(kinds)
    outcomes = rng.choices([Outcome.DONE, Outcome.REFUSED], [6, 1], k=count)
    values = [None if kind == Kind.SET else b"%d" % rng.randrange(99) for kind in kinds]
    failures = [Failure(at, rng.choice(CODES), 2, 0) for at in range(count) if rng.random() < 0.1]
    return ExactDone(outcomes, [1] * count, values, [0] * count, 0, failures)


def random_history(seed, has_plain_writes):
    """Return the requests and the replies to commands, of each step of a random schedule."""
    rng, scheduler = Random(seed), Scheduler(b"12345", LIMITS)
    history, in_flight, now, applied = [], [], 0.0, 0
    for step in range(400):
        key = rng.choice("abcdefgh")  # only one, because keys may be in any order in a request
        for number in range(rng.choice([0, 0, 0, 1, 1, 2]) if step < 300 else 0):
            words = rng.choice(COMMANDS_ON_A_KEY).format(key).encode().split()
            command, deadline = COMMANDS[words[0]], now + rng.choice([-1, 0.02, 0.3, 0.3])
            steps = [Step(words[1], command.function, words, command.writes)]
            job = QuickJob(steps, None, (step, number), deadline)
            if has_plain_writes and (plain := plain_write(request(*words), LIMITS)):
                sender = SimpleNamespace(as_job=lambda job=job: job, to=job.to)
                scheduler.add_plain(PlainWrite(*plain[1:], deadline, sender))
            else:
                scheduler.add(job, command.writes)
        sent = scheduler.advance(now, WALL_MS)
        now += 0.01
        if in_flight and rng.random() < 0.7:
            one = in_flight.pop(rng.randrange(len(in_flight)))
            scheduler.on_reply(one, random_reply(rng, one.message.kinds), now, WALL_MS)
        sent += scheduler.advance(now, WALL_MS)
        in_flight += sent
        replies = [(job.to, *job.replies) for job in scheduler.finished]
        replies += [(one.to, int(total) if total else b"OK") for one, total in scheduler.applied]
        applied += len(scheduler.applied)
        scheduler.finished, scheduler.applied = [], []
        history.append(([one.message for one in sent], sorted(map(repr, replies))))
    assert bool(applied) == has_plain_writes
    assert not (in_flight or scheduler._writers or scheduler._plain_keys)
    return history


@pytest.mark.parametrize("seed", range(10))
def test_fast_and_slow_write_paths_give_the_same_requests_and_replies_under_random_failures(seed):
    assert random_history(seed, True) == random_history(seed, False)
