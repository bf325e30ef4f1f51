"""Wrong clocks, and machines that are frozen or asleep, as programs see them.

Each story asserts what the manual promises. The last test removes a rule, and expects a story to
fail.
"""

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import product

import pytest

from dynamo_ray.add_ons.redis.sim.clients import RedisWorker
from dynamo_ray.admin.scan import open_reader
from dynamo_ray.core.client import call as client_call
from dynamo_ray.core.client.ids import IdGenerator
from dynamo_ray.core.exact import content, gc_rules, proposer, removal
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.membership.cluster_time import ClusterTime
from dynamo_ray.errors import DynamoError
from dynamo_ray.process import runtime
from dynamo_ray.server.time_driver import TimeDriver
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.virtual.network import LinkQuality
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.wire.keys import client_credentials, client_token

pytestmark = pytest.mark.extended

DAY_S, MONTH_S = 86_400, 30 * 86_400
LINKS = LinkQuality(delay_us=100, tail_us=50)
USUAL = dict(partitions=1, clients=0, timeout_ms=2000, timeout_max_s=10.0, link_quality=LINKS)
CHEAP = dict(heartbeat_s=1.0, suspect_s=3.0, tick_s=0.5)  # for long waits
BOTH = pytest.mark.parametrize("native", [True, False], ids=["C", "Python"])
EITHER_WAY = pytest.mark.parametrize("error_s", [MONTH_S, -MONTH_S], ids=["ahead", "behind"])


class Program(Worker):
    """A client process. `program(lambda client: client.get("k"))` returns the call's result."""

    def __init__(self, cluster, name, error_s=0):
        super().__init__(cluster, name)
        self.process.wall_offset_s = error_s
        self.world.call(self.process, self.connect())

    def __call__(self, call):
        async def run():
            return await call(self.client)

        return self.world.call(self.process, run(), 600)

    def take(self, key, ttl_s=30):
        """Return the lock, or None if that fails."""
        try:
            return self(lambda c: c.exact.lock(key, ttl_s=ttl_s, wait_s=0.05).__aenter__())
        except DynamoError:
            return None

    def use(self, key):
        lock = self.take(key)
        assert lock is not None, f"the lock {key} cannot be taken"
        self(lambda _: lock.__aexit__(None, None, None))


class Site:
    """A simulated cluster. `nodes` begins with the first owner of partition 0."""

    def __init__(self, run):
        self.cluster, self.world, self.wait = run.cluster, run.world, run.world.run
        self.nodes = [run.cluster.node(name) for name in run.cluster.preference_list(b"")]
        self.members = list(run.cluster.members.values())
        self.program = partial(Program, run.cluster)

    def set_clocks(self, error_s):
        for host in self.members:
            host.set_clock(error_s)

    def restart(self, *hosts, wait_s=2):
        for host in hosts:
            host.stop()
        for host in hosts:
            host.start()
        self.wait(wait_s)

    def stop_for(self, stop, seconds, *names):
        wakes = [stop(name) for name in names]
        self.wait(seconds)
        for wake in wakes:
            wake()

    def freeze(self, seconds, *names):
        """Freeze some hosts. Once the others have given them up, those sleep, which is cheaper."""
        wakes = [self.world.freeze(name) for name in names]
        self.wait(min(seconds, 3))
        if seconds > 3:
            others = {one.host for one in self.world.processes}.difference(names)
            self.stop_for(self.world.sleep, seconds - 3, *sorted(others))
        for wake in wakes:
            wake()

    def cut(self, side, others):
        for one in side:
            for other in others:
                self.cluster.network.cut(one.name, other.name)
                self.cluster.network.cut(other.name, one.name)

    def redis(self):
        worker = RedisWorker(self.cluster, "redis", [self.cluster.coordinators[0].name])
        return lambda *words: self.world.call(worker.process, worker.send(words))[0]

    def date_ahead(self, keys, error_s=MONTH_S):
        """Count each key up to 2 on a cluster that has started with all its clocks ahead."""
        self.set_clocks(error_s)
        self.restart(*self.members)
        program = self.program(f"{error_s} s ahead", error_s)
        for key in 2 * keys:
            program(lambda c, key=key: c.exact.add(key))
        return program

    def correct(self):
        self.set_clocks(0)
        self.restart(*self.members)


@contextmanager
def site(native=True, seed=1, **plan):
    with Run(seed, Plan(**USUAL | plan, native=native, inline_serving=native), ()) as run:
        run.begin()
        run.world.run(2)
        yield Site(run)
        assert not run.world.problems


# ---- wrong clocks


@EITHER_WAY
@pytest.mark.parametrize("wrong", ["one machine", "all machines"])
def test_locks_and_counters_work_during_and_after_a_wrong_clock(wrong, error_s):
    with site(**CHEAP) as at:
        right = at.program("right")
        assert right(lambda c: c.exact.add("visits")) == 1
        held = right.take("held", ttl_s=600)
        for host in at.members if wrong == "all machines" else at.nodes[:1]:
            host.set_clock(error_s)
        at.wait(1)
        there = at.program("there", error_s)
        there.use("lock")
        assert [one(lambda c: c.exact.add("visits")) for one in (there, there, right)] == [2, 3, 4]
        at.restart(at.nodes[1], wait_s=70)
        assert held and there.take("held") is None
        at.set_clocks(0)
        there.process.wall_offset_s = 0
        at.wait(5)
        for total, one in enumerate((at.program("new"), there, right), 5):
            one.use("lock"), one.use(f"lock {total}")
            assert one(lambda c: c.exact.add("visits")) == total
        assert not any(node.call_inside(node.server.summary)["advice"] for node in at.nodes)


@EITHER_WAY
def test_redis_keys_keep_their_lifetimes_if_a_coordinators_clock_is_wrong(error_s):
    with site(redis_clients=1, exact_clients=0, **CHEAP) as at:
        at.cluster.coordinators[0].set_clock(error_s)
        at.wait(1)
        redis = at.redis()
        assert redis("SET", "login", "1", "EX", 100) == b"OK"
        assert abs(int(redis("TIME")[0]) - at.nodes[0].process.wall_s()) < 2
        at.restart(*at.nodes, wait_s=10)
        assert 88 <= redis("TTL", "login") <= 91


# ---- ids that are already in the future


@BOTH
def test_keys_of_different_future_days_are_written_side_by_side(native):
    damaged = [f"damaged {days}" for days in range(3, 24, 3)]
    keys = [*damaged, *(f"healthy {number}" for number in range(10))]

    async def count(client, key):
        return [await client.exact.add(key) for _ in range(10)]

    with site(native, redis_clients=1, exact_clients=0, **CHEAP) as at:
        for key in damaged:
            at.date_ahead([key], int(key.split()[1]) * DAY_S)
        at.correct()
        program = at.program("program")
        totals = program(lambda c: asyncio.gather(*(count(c, key) for key in keys)))
        assert totals == [[*range(3, 13)]] * len(damaged) + [[*range(1, 11)]] * 10
        program(lambda c: c.exact.put_many(dict.fromkeys(keys, b"7")))
        redis = at.redis()
        assert [redis("INCR", key) for key in keys[::-1]] == [8] * len(keys)


@BOTH
def test_partition_with_a_future_watermark_takes_new_keys(native):
    with site(native, tombstone_ms=4000, **CHEAP) as at:
        ahead = at.date_ahead([])
        ahead.use("lock")
        at.wait(6)
        at.correct()
        program = at.program("program")
        for key in "lock", "other":
            program.use(key)
        assert program(lambda c: c.exact.first_seen(["a", "a"], name="set")) == [True, False]
        stored = [node.node.exact.registers.maps[0] for node in at.nodes]
        at.wait(3)
        assert all(b"other" in one for one in stored), "retries are recognised for a while"
        at.wait(3)
        assert not any(b"other" in one for one in stored)
        (advice,) = at.nodes[0].call_inside(at.nodes[0].server.summary)["advice"]
        assert "30 days ahead" in advice


def test_one_key_with_future_ids_does_not_pass_them_on_to_its_partition():
    with site(tombstone_ms=1000, **CHEAP) as at:
        at.date_ahead(["damaged"])
        at.correct()
        at.program("program")(lambda c: c.exact.delete("damaged"))
        at.wait(5)
        assert not at.nodes[0].call_inside(at.nodes[0].server.summary)["advice"]


# ---- frozen machines


@BOTH
@pytest.mark.parametrize("frozen_s", [1.5, 3 * DAY_S])
@pytest.mark.parametrize("is_other_down", [False, True])
def test_puts_keep_their_lifetimes_after_a_node_was_frozen(native, frozen_s, is_other_down):
    with site(native) as at:
        program, (first, _, third) = at.program("program"), at.nodes
        if is_other_down:
            third.stop()
        at.freeze(frozen_s, first.name)
        for number in range(60):
            try:
                program(lambda c, key=str(number): c.put(key, b"v", ttl_s=1, strict=True))
            except DynamoError:
                assert is_other_down and number < 20
            else:
                assert program(lambda c, key=str(number): c.get(key)).found
            at.wait(0.03)
        at.wait(1.5)
        assert not program(lambda c: c.get("59")).found


WRITES = {
    "put": lambda c, _, ttl_s: c.put("k", b"v", ttl_s=ttl_s),
    "context": lambda c, context, ttl_s: c.put("k", b"v", context, ttl_s=ttl_s),
    "batch": lambda c, _, ttl_s: c.put_many({"other": b"v", "k": b"v"}, ttl_s=ttl_s),
    "update": lambda c, _, ttl_s: c.update("k", lambda _: b"v", ttl_s=ttl_s),
    "shared": lambda c, _, ttl_s: c.shared_set("k", ttl_s=ttl_s).add("item"),
}


@BOTH
@pytest.mark.parametrize(
    ("frozen_s", "write"), [(2, "put"), (3 * DAY_S, "put"), *product([25], WRITES)]
)
def test_put_from_a_frozen_machine_keeps_its_lifetime_or_fails(native, frozen_s, write):
    with site(native, coordinators=1, link_quality=replace(LINKS, kept_by_cut=1)) as at:
        program = at.program("program")
        context = program(lambda c: c.get("k")).context
        machine = program, at.cluster.coordinators[0], at.nodes[0]
        at.cut(machine, at.nodes[1:])  # no ping waits for the machine when it wakes
        at.freeze(frozen_s, *(one.name for one in machine))
        for one, other in product(machine[:2], at.nodes[1:]):  # the node hears the others last
            at.cluster.network.heal(one.name, other.name)
            program.process.call_later(0.003, at.cluster.network.heal, other.name, one.name)
        program.process.call_later(0.3, at.cluster.network.heal_all)
        for _ in range(3):
            try:
                program(lambda c: WRITES[write](c, context, 6))
            except DynamoError:
                at.wait(0.5)
            else:
                break
        else:
            raise AssertionError("puts do not work again")
        at.wait(4.5)
        assert at.program("reader")(lambda c: c.get("k", r=3)).found


@BOTH
@pytest.mark.parametrize(
    ("write", "held_s"), [("put", 1.5), ("batch", 1.5), ("shared", 1.5), ("update", 2.3)]
)
def test_slow_or_resent_put_with_a_ttl_succeeds(native, write, held_s):
    with site(native, coordinators=1, suspect_s=30.0) as at:
        program = at.program("program")

        async def hold_copies(client):
            loop = asyncio.get_running_loop()
            if write == "update":  # its read is not held up, and its put times out once
                return await client.update("k", lambda _: pause(loop) or b"v", ttl_s=60)
            pause(loop)
            if write == "batch":  # with contexts, because the pause would end during a read
                values, contexts = {"other": b"v", "k": b"v"}, {"other": b"", "k": b""}
                return await client.put_many(values, contexts=contexts, ttl_s=60)
            return await WRITES[write](client, None, 60)

        def pause(loop):
            for node in at.nodes[1:]:
                node.process.pause()
                loop.call_later(held_s, node.process.resume)

        program(hold_copies)
        assert program(lambda c: c.get("k", r=3)).found


def test_node_that_cannot_compare_its_clock_fails_no_put_that_another_has_dated():
    with site(False, coordinators=1) as at:
        program, (first, second, third) = at.program("program"), at.nodes
        second.stop()
        second.set_clock(MONTH_S)
        at.cut([second], [first, third])
        second.start()
        at.wait(25)  # it gives up comparing its disk, and then its clock
        program(lambda c: c.put("k", b"v", ttl_s=60, w=3))


def test_expired_values_are_hidden_after_a_coordinator_was_frozen():
    with site(coordinators=1) as at:
        program = at.program("program")
        program(lambda c: c.put("code", b"v", ttl_s=1))
        at.freeze(1.5, at.cluster.coordinators[0].name)
        at.wait(0.25)
        assert not program(lambda c: c.get("code")).found


@BOTH
@pytest.mark.parametrize("restarts", [1, 3])
def test_lock_that_is_taken_after_a_freeze_survives_restarts(native, restarts):
    with site(native) as at:
        first, second = at.program("first"), at.program("second")
        first.use("warm")
        at.freeze(25, at.nodes[0].name)
        for key in "0123456789":
            assert first.take(key, ttl_s=20)
            at.wait(0.1)
        at.restart(*at.nodes[:restarts])
        assert not any(second.take(key) for key in "0123456789")


@BOTH
def test_owners_that_saw_a_lease_begin_overrule_its_date(native, monkeypatch):
    with site(native) as at:
        first, second = at.program("first"), at.program("second")
        with monkeypatch.context() as patch:  # as at a proposer that has not noticed a freeze yet
            patch.setattr(Acceptor, "date", lambda self, now_ms: self.clock.date(now_ms - 25_000))
            assert first.take("lock", ttl_s=20)
        at.restart(at.nodes[0])
        assert second.take("lock") is None


@pytest.mark.parametrize("frozen_s", [25, 3 * DAY_S])
def test_frozen_node_catches_up_with_the_settled_time(frozen_s):
    with site(redis_clients=1, exact_clients=0) as at:
        at.freeze(frozen_s, at.nodes[0].name)
        at.wait(3)
        redis = at.redis()
        assert redis("SET", "login", "1", "EX", 20) == b"OK"
        at.world.clocks[at.nodes[0].name].correct()
        at.restart(*at.nodes)
        assert 17 <= redis("TTL", "login") <= 19


# ---- sleeping machines


@BOTH
@pytest.mark.parametrize("slept_s", [8 * 3600, MONTH_S])
def test_lifetimes_go_on_while_the_only_machine_sleeps(native, slept_s):
    with site(native, nodes=1, n=1, r=1, w=1, redis_clients=1, exact_clients=0) as at:
        program, redis = at.program("program"), at.redis()
        for key, ttl_s in ("over", 1800), ("live", slept_s + 1800):
            program(lambda c, key=key, ttl_s=ttl_s: c.put(key, b"v", ttl_s=ttl_s))
            program(lambda c, key=key, ttl_s=ttl_s: c.exact.put(key, b"v", ttl_s=ttl_s))
            assert redis("SET", f"redis {key}", "1", "EX", ttl_s) == b"OK"
        lock = program.take("lock", ttl_s=1800)
        at.stop_for(at.world.sleep, slept_s, *{one.host for one in at.world.processes})
        assert not program(lambda _: asyncio.sleep(0, lock.is_held))
        for key, is_live in ("over", False), ("live", True):
            assert program(lambda c, key=key: c.get(key)).found == is_live
            assert program(lambda c, key=key: c.exact.get(key)).found == is_live
        assert (redis("TTL", "redis over"), redis("TTL", "redis live")) == (-2, 1800)
        at.program("next").use("lock")


# ---- deletes while the time is unknown


@BOTH
@pytest.mark.parametrize("knows", ["coordinator", "backup"])
def test_lone_node_with_a_slow_clock_dates_no_delete_before_a_backup(native, knows):
    async def back_up(client):
        token = client_credentials(client_token(at.cluster.secret))
        async with open_reader(client.session, token, True) as reader:
            return [rows async for rows in reader.states(0)]

    times = dict(timeout_ms=500, timeout_max_s=0.5, linger_s=0.5, purge_s=5.0)
    with site(native, coordinators=1, **CHEAP, **times) as at:
        program, (lone, *others) = at.program("program"), at.nodes
        program(lambda c: c.put("k", b"v", w=3))
        if knows == "coordinator":
            lone.stop()
            at.wait(1)
        assert program(back_up)[0].keys == [b"k"]
        at.wait(5)
        side = [lone, *at.cluster.coordinators]
        at.cut(side, others)
        lone.set_clock(-11 * DAY_S)
        at.restart(*side[: 1 if knows == "coordinator" else 2], wait_s=17)
        at.program("deleter")(lambda c: c.delete("k", w=1))
        at.cluster.network.heal_all()
        lone.set_clock(0)
        at.wait(40)
        assert all(b"k" in node.replica.maps[0] for node in at.nodes), "a restore would revive it"
        assert not program(lambda c: c.get("k", r=3)).found


# ---- guards


def nothing(*_):
    return None


def own_clock_is_settled(patch):
    patch.setattr(ClusterTime, "settled_ms", lambda self, now_s: runtime.wall_ms())


def future_ids_are_always_refused(patch):
    patch.setattr(proposer, "is_ahead_of_key", lambda _, *more: content.is_ahead(*more))


def watermark_is_ignored(patch):
    def is_pushed_ahead(acceptor, partition, held, after_ms):
        return content.last_write_ms(held) > after_ms

    for module in gc_rules, removal:
        patch.setattr(module, "is_pushed_ahead", is_pushed_ahead)


def dates_count_as_observed(patch):
    resumed = Acceptor._resumed
    patch.setattr(Acceptor, "_resumed", lambda *args: (*resumed(*args)[:2], False))


def without(where, name):
    return lambda patch: patch.setattr(where, name, nothing)


GUARDS = {
    "exact keys use the settled time": (
        own_clock_is_settled,
        lambda _: test_locks_and_counters_work_during_and_after_a_wrong_clock(
            "one machine", MONTH_S
        ),
    ),
    "a key goes on from its future ids": (
        future_ids_are_always_refused,
        lambda _: test_partition_with_a_future_watermark_takes_new_keys(False),
    ),
    "a refused write takes its own key's time": (
        without(IdGenerator, "on_refused"),
        lambda _: test_keys_of_different_future_days_are_written_side_by_side(True),
    ),
    "tombstones behind a future watermark are removed": (
        without(gc_rules, "is_pushed_ahead"),
        lambda _: test_partition_with_a_future_watermark_takes_new_keys(True),
    ),
    "other tombstones from the future stay": (
        watermark_is_ignored,
        lambda _: test_one_key_with_future_ids_does_not_pass_them_on_to_its_partition(),
    ),
    "a put that is older than its call fails": (
        lambda patch: patch.setattr(client_call, "without_misdated", lambda reply, _: reply),
        lambda _: test_put_from_a_frozen_machine_keeps_its_lifetime_or_fails(True, 25, "context"),
    ),
    "pings reveal a freeze": (
        without(TimeDriver, "on_heard"),
        lambda _: test_expired_values_are_hidden_after_a_coordinator_was_frozen(),
    ),
    "a request for the time tells the time": (
        without(ClusterTime, "on_told"),
        lambda _: test_lone_node_with_a_slow_clock_dates_no_delete_before_a_backup(
            True, "coordinator"
        ),
    ),
    "the last backup bounds the time": (
        without(ClusterTime, "on_stored"),
        lambda _: test_lone_node_with_a_slow_clock_dates_no_delete_before_a_backup(True, "backup"),
    ),
    "a date is only an estimate": (
        dates_count_as_observed,
        lambda patch: test_owners_that_saw_a_lease_begin_overrule_its_date(True, patch),
    ),
}


@pytest.mark.parametrize("rule", GUARDS)
def test_a_story_fails_without_the_rule(rule, monkeypatch):
    remove, story = GUARDS[rule]
    remove(monkeypatch)
    with pytest.raises((AssertionError, DynamoError)):
        story(monkeypatch)
