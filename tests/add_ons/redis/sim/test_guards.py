"""Tests that removing any safeguard of Redis commands makes a checker of the simulator fail."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dynamo_ray.add_ons.redis import connection, pipeline
from dynamo_ray.add_ons.redis.commands import transactions
from dynamo_ray.add_ons.redis.logic import failures, scheduler
from dynamo_ray.add_ons.redis.logic.cell import Cell
from dynamo_ray.add_ons.redis.logic.jobs import Job, run_steps
from dynamo_ray.add_ons.redis.logic.scheduler import Scheduler
from dynamo_ray.add_ons.redis.plain_gets import PlainGets
from dynamo_ray.add_ons.redis.session import Session
from dynamo_ray.add_ons.redis.store import Store
from dynamo_ray.core.client.exact import may_retry
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import LinkQuality
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import run_seed
from tests.support.guards import MS, Guard

pytestmark = pytest.mark.extended

HOT = Plan(
    durability="written",
    clients=1,
    operations=15,
    partitions=1,
    think_us=5 * MS,
    timeout_ms=300,
    suspect_s=0.3,
    exact_clients=1,
    redis_clients=4,
)
# Fast writes, and now and then a slow message, which lets a write overtake a read.
SLOW = replace(
    HOT,
    coordinators=1,
    redis_clients=8,
    exact_clients=3,
    operations=20,
    think_us=10 * MS,
    sync_us=200,
    link_quality=LinkQuality(delay_us=100, tail_us=50, slow_share=0.05, slow_us=60 * MS),
)
# Slow messages spread the reads of one command over several writes.
PIPELINES = replace(
    SLOW,
    nodes=5,
    partitions=8,
    coordinators=2,
    redis_clients=1,
    exact_clients=0,
    redis_readers=6,
    operations=25,
    think_us=5 * MS,
    link_quality=LinkQuality(delay_us=100, tail_us=500, slow_share=0.1, slow_us=10 * MS),
)
# The owners' answers do not reach the coordinators, so writes take effect unconfirmed.
ANSWERS_ARE_HELD = tuple(
    Fault("cut", node, other=coordinator, for_us=700 * MS, after=("n1", "Vote", 6))
    for node in ("n1", "n2", "n3")
    for coordinator in ("c1", "c2")
)


def writes_are_unconditional(patch):
    write = Cell.write
    patch.setattr(Cell, "write", lambda cell: write(cell)._replace(condition=None))


def unknown_writes_are_retried(patch):
    patch.setattr(scheduler, "may_retry", lambda code, is_write: may_retry(code, False))
    begin = Job.__init__  # a write often fails only at its job's deadline, so leave time to retry
    patch.setattr(Job, "__init__", lambda job, *first: begin(job, *first[:-1], first[-1] + 2))


def unknown_is_reported_as_not_done(patch):
    patch.setattr(failures, "UNKNOWN", failures.OVERLOADED)


def watch_is_not_checked(patch):
    patch.setattr(
        transactions,
        "_run_if_unchanged",
        lambda _, steps, budget, cell, __: run_steps(cell, steps, budget),
    )


def absent_keys_have_one_revision(patch):
    revision = Cell.revision.fget
    patch.setattr(Cell, "revision", property(lambda cell: revision(cell) if cell.value else 0))


def jobs_join_reads_in_flight(patch):
    add = Scheduler.add

    def joining(self, job, writes):
        for request in self._gets.in_flight:
            for row in request.rows:
                if row.key == job.steps[0].key and row.holds_key == writes:
                    row.jobs.append(job)
                    return
        add(self, job, writes)

    patch.setattr(Scheduler, "add", joining)
    patch.setattr(connection, "keys_of_gets", lambda data: None)


def plain_gets_join_reads_in_flight(patch):
    read, waiting = PlainGets.read, {}

    def joining(self, keys, on_values):
        def answer_all(values):
            for caller in waiting.pop((self, *keys)):
                caller(values)

        if (self, *keys) not in waiting:
            read(self, keys, answer_all)
        waiting.setdefault((self, *keys), []).append(on_values)

    patch.setattr(PlainGets, "read", joining)


def refused_writes_count_as_done(patch):
    patch.setattr(Scheduler, "_retry", lambda self, row, *_, **__: self._finish(row))


def plain_sets_are_answered_at_once(patch):
    add = Scheduler.add_plain

    def answering(self, plain):
        if plain.write[0] == Kind.SET:
            self.applied.append((plain.sender, None))
            job = replace(plain.sender.as_job(), to=lambda _: None)
            plain.sender = SimpleNamespace(as_job=lambda: job, on_applied=job.to)
        add(self, plain)

    patch.setattr(Scheduler, "add_plain", answering)


def consistency_is_per_key(patch):
    patch.setattr(Session, "is_strict", False)


def pipelined_writes_overlap(patch):
    begin = pipeline.Pipeline._begin_window

    def overlapping(self, first, most):
        with patch.context() as writing:
            if any(step.writes for step in first.steps):
                writing.setattr(pipeline, "Window", lambda first: None)
            begin(self, first, most)

    patch.setattr(pipeline.Pipeline, "_begin_window", overlapping)


def keys_are_read_once(patch):
    def read_once(self, commands, *rest):
        self.run([step for steps in commands for step in steps], *rest)

    patch.setattr(Store, "read_in_order", read_once)


GUARDS = (
    Guard(
        "redis-order",
        "commands on several keys behave as in Redis by default",
        consistency_is_per_key,
        PIPELINES,
        caught_by=("redis_order",),
    ),
    Guard(
        "redis-order",
        "a pipelined write waits for the commands on other keys",
        pipelined_writes_overlap,
        PIPELINES,
        caught_by=("redis_order",),
    ),
    Guard(
        "redis-order",
        "several keys are read until two rounds agree",
        keys_are_read_once,
        PIPELINES,
        caught_by=("redis_order",),
    ),
    Guard(
        "conditional-commands",
        "a plain SET is answered only once its write is acknowledged",
        plain_sets_are_answered_at_once,
        SLOW,
        caught_by=("linearizable",),
    ),
    Guard(
        "conditional-commands",
        "a command's write requires the version that it has read",
        writes_are_unconditional,
        HOT,
        caught_by=("linearizable",),
    ),
    Guard(
        "conditional-commands",
        "a command whose write is refused runs again",
        refused_writes_count_as_done,
        HOT,
        caught_by=("linearizable",),
    ),
    Guard(
        "conditional-commands",
        "a command uses only a read that was sent after it arrived",
        jobs_join_reads_in_flight,
        SLOW,
        caught_by=("linearizable",),
    ),
    Guard(
        "conditional-commands",
        "a plain GET uses only a read that was sent after it arrived",
        plain_gets_join_reads_in_flight,
        SLOW,
        caught_by=("linearizable",),
    ),
    Guard(
        "conditional-commands",
        "EXEC checks the watched key",
        watch_is_not_checked,
        HOT,
        caught_by=("linearizable",),
    ),
    Guard(
        "conditional-commands",
        "EXEC notices that an absent key was written and deleted",
        absent_keys_have_one_revision,
        replace(HOT, exact_keys=4, operations=40, redis_clients=2),
        caught_by=("watches_notice",),
    ),
    Guard(
        "known-outcomes",
        "a Redis command whose write may have been applied is not run again",
        unknown_writes_are_retried,
        HOT,
        ANSWERS_ARE_HELD,
        caught_by=("linearizable",),
    ),
    Guard(
        "known-outcomes",
        "a Redis command that may have been applied is reported as UNKNOWN",
        unknown_is_reported_as_not_done,
        HOT,
        ANSWERS_ARE_HELD,
        caught_by=("linearizable",),
    ),
)


@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulator_detects_each_disabled_safeguard_of_redis_commands(guard, first_seed):
    result = guard.check(first_seed)
    assert result.exact.by_redis > (
        5 if guard.schedule or guard.plan.redis_readers else guard.plan.operations
    )
    assert not result.exact.undecided


def test_redis_clients_are_served_through_a_rolling_restart():
    plan = replace(HOT, rolling_restart=True, think_us=300 * MS, operations=45, redis_clients=2)
    result = run_seed(1, plan, [Fault("rolling restart", "", at_us=100 * MS)])
    assert result.ok, result.report()
    assert result.exact.by_redis > 10


def test_a_run_with_redis_clients_is_deterministic():
    first, again = (run_seed(1, HOT, ANSWERS_ARE_HELD) for _ in range(2))
    assert first.digest == again.digest
