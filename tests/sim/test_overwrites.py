"""Simulations of puts and deletes without a context, whose first owner lacks an older value.

The expected results are the guide's: such a write replaces every value that was acknowledged before
it began, and nothing that was written after it had read the key's clock.
"""

import asyncio
from contextlib import contextmanager
from dataclasses import replace

import pytest

from dynamo_ray.core.anti_entropy.rebuild import Rebuild
from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.coordination.hedging import Hedging
from dynamo_ray.core.messages.messages import ClientPut, GetDone, Mint
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.errors import UnavailableError
from dynamo_ray.sim.faults.nemesis import inject
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.virtual.network import LinkQuality
from tests.sim.programs import PATHS, Program, cut, hold, when_sent

PLAN = Plan(
    nodes=3,
    partitions=1,
    coordinators=2,
    clients=0,
    timeout_ms=2000,
    timeout_max_s=10.0,
    link_quality=LinkQuality(delay_us=100, tail_us=50, kept_by_cut=1.0),
)
pytestmark = pytest.mark.extended
KEYS = [f"k{number}" for number in range(40)]


@contextmanager
def started(native=True, **changes):
    """Yield a run and the owners of all keys. Only puts, gets and hints carry values."""
    plan = replace(PLAN, native=native, inline_serving=native, **changes)
    with pytest.MonkeyPatch.context() as patch, Run(1, plan, ()) as run:
        run.begin()
        run.world.run(1)
        patch.setattr(RepairSchedule, "next", lambda schedule: None)
        # The stale owner must mint, as it does for a coordinator that has not seen it away.
        patch.setattr(Hedging, "on_behind", lambda *_: None)
        yield run, [run.cluster.node(name) for name in run.cluster.owners(b"k")]
        assert not run.world.problems


@contextmanager
def down(run, node, program, kind="crash"):
    start = inject(run.cluster, Fault(kind, node.name))
    run.world.run(1)
    yield
    start()
    run.world.run(1)
    program.warm_up()


@PATHS
@pytest.mark.parametrize("is_embedded", [False, True], ids=["remote", "embedded"])
def test_writes_replace_values_that_their_first_owner_has_missed(native, is_embedded):
    with started(native) as (run, owners):
        program = Program(run, "program", is_embedded=is_embedded)
        with down(run, owners[0], program):
            program.put_many(dict.fromkeys(KEYS, b"old"))
        assert not any(key.encode() in owners[0].replica.maps[0] for key in KEYS)

        async def at_once(client):
            await asyncio.gather(*(client.put(key, b"new") for key in KEYS[2:10]))

        program.delete(KEYS[0])
        written = program.put(KEYS[1], b"new")
        run.world.call(program.worker.process, at_once(program.client))
        program.put_many(dict.fromkeys(KEYS[10:20], b"new"))
        program.delete_many(KEYS[20:])
        found = program.get_many(KEYS, r=3)
        assert [one.values for one in found.values()] == [()] + [(b"new",)] * 19 + [()] * 20
        program.put(KEYS[1], b"newer", written.context)
        assert program.values(KEYS[1], r=3) == (b"newer",)


def test_values_that_exceed_a_batch_are_replaced_too():
    with started() as (run, owners):
        program, size = Program(run, "program"), run.cluster.config.settings.limits.value_bytes
        keys = KEYS[: 2 + run.cluster.config.settings.limits.batch_bytes // size]
        with down(run, owners[0], program):
            program.put_many(dict.fromkeys(keys, bytes(size)))
        program.delete_many(keys)
        assert not any(program.values(key, r=3) for key in keys)


@PATHS
def test_delete_replaces_a_hedged_put_that_has_not_reached_the_first_owner(native):
    with started(native) as (run, owners):
        first, second = run.cluster.coordinators
        login, logout = Program(run, "login", first), Program(run, "logout", second)
        releases = []
        when_sent(run, Mint, lambda: releases.append(hold(first, owners[0])))
        login.put("k", b"logged in")
        logout.delete("k")
        releases[0]()
        run.world.run(3)
        assert logout.values(r=3) == ()


@PATHS
def test_owner_that_lost_its_disk_does_not_complete_the_quorum(native, monkeypatch):
    with started(native, coordinators=1) as (run, owners):
        program = Program(run, "program")
        with down(run, owners[2], program):
            program.put_many({"k": b"old", "sloppy": b"old", "strict": b"old"})
        monkeypatch.setattr(Rebuild, "on_tick", lambda *args: [])
        with down(run, owners[0], program, "wipe"):
            pass
        release = hold(run.cluster.coordinators[0], owners[1])  # which has the only copies
        run.world.after(0.05, None, release)
        program.delete("k")
        assert program.values(r=2) == ()
        owners[1].stop()
        assert program.put("sloppy", b"new", strict=False).degraded
        mints = len(run.cluster.mints.seen)
        with pytest.raises(UnavailableError):
            program.delete("strict")
        run.world.run(3)
        assert len(run.cluster.mints.seen) == mints


@PATHS
@pytest.mark.parametrize("later", ["without a context", "with a context", "beside it"])
@pytest.mark.parametrize("late_message", ["request", "copies"])
def test_delayed_attempt_replaces_nothing_that_was_written_after_the_call(
    native, later, late_message
):
    with started(native) as (run, owners):
        stalled, other = run.cluster.coordinators
        program = Program(run, "program", stalled)
        with down(run, owners[0], program):
            program.put("k", b"old")
        releases = []

        def stall():
            for ends in (program.name, other.name), (other.name, program.name):
                run.cluster.network.heal(*ends)
            if late_message == "request":
                stalled.process.pause()
            else:
                releases.extend(hold(stalled, owner) for owner in owners[1:])
                run.world.after(0.002, None, stalled.process.pause)

        when_sent(run, ClientPut, stall)
        program.put("k", b"first")
        contexts = {"with a context": program.get("k").context, "beside it": b""}
        program.put("k", b"later", contexts.get(later))
        stalled.process.resume()
        for release in releases:
            release()
        run.world.run(3)
        expected = {b"first", b"later"} if later == "beside it" else {b"later"}
        assert set(program.values(r=3)) == expected


@PATHS
def test_mint_on_a_broken_connection_replaces_no_later_put(native):
    with started(native, coordinators=1) as (run, owners):
        program, (coordinator,), releases = Program(run, "program"), run.cluster.coordinators, []
        when_sent(run, Mint, lambda: releases.append(hold(coordinator, owners[0])))
        put = program.start("put", "k", b"first")
        run.world.run(0.002)
        coordinator.call_inside(coordinator.server.peers[owners[0].id].connection.close)
        program.result(put)
        Program(run, "other", is_embedded=True).put("k", b"later", w=3)
        releases[0]()  # the node still has the mint in its socket
        run.world.run(1)
        assert program.values(r=3) == (b"later",)


@PATHS
@pytest.mark.parametrize("is_delete", [False, True])
def test_write_keeps_a_value_with_a_context_that_it_has_not_read(native, is_delete):
    with started(native, coordinators=1) as (run, _):
        program, other = Program(run, "program"), Program(run, "other")
        old = program.put("k", b"old").context
        when_sent(run, GetDone, program.worker.process.pause)
        task = program.start("delete", "k") if is_delete else program.start("put", "k", b"plain")
        run.world.run(0.002)
        other.put("k", b"update", old)
        program.worker.process.resume()
        assert not program.result(task).degraded
        assert set(program.values(r=3)) == ({b"update"} if is_delete else {b"update", b"plain"})


@PATHS
def test_concurrent_puts_at_different_owners_do_not_replace_each_other_to_nothing(native):
    with started(native) as (run, owners):
        first, second = run.cluster.coordinators
        cut(run, second, owners[0])
        programs = Program(run, "a", first), Program(run, "b", second)
        for key in KEYS[:10]:
            tasks = [one.start("put", key, one.name.encode()) for one in programs]
            for task in tasks:
                programs[0].result(task)
            assert set(programs[0].values(key, r=3)) in ({b"a"}, {b"b"}, {b"a", b"b"})


@PATHS
def test_healthy_puts_stay_on_the_fast_path_even_for_a_contended_key(native, monkeypatch):
    with started(native, link_quality=replace(PLAN.link_quality, split_share=0)) as (run, _):
        programs = [Program(run, f"p{number}") for number in range(4)]
        in_python = []
        for cls, name in (Coordinator, "take_over"), (Replica, "on_merge"):
            usual = getattr(cls, name)
            monkeypatch.setattr(cls, name, lambda *a, usual=usual: in_python.append(a) or usual(*a))
        for _ in range(30):
            tasks = [one.start("put", "k", one.name.encode()) for one in programs]
            for task in tasks:
                programs[0].result(task)
        assert len(programs[0].values(r=3)) == 1
    assert not (native and in_python)


def test_delayed_hedge_brings_nothing_back_at_an_owner_that_has_only_the_overwrite():
    with started(coordinators=3) as (run, owners):
        first, second, third = run.cluster.coordinators
        program, other = Program(run, "program"), Program(run, "other", third)
        cut(run, program, third)
        for coordinator, owner in (first, owners[2]), (second, owners[0]), (second, owners[1]):
            cut(run, coordinator, owner)
        run.world.run(5)
        channels = program.client.session.channels
        channels.coordinators.use([channels.named()[first.name]], [channels.named()[second.name]])
        channels.update = lambda: None
        program.warm_up()

        def stall():
            first.process.pause()
            run.world.after(0.012, None, second.process.pause)  # between the ping and the hedge
            run.world.after(0.03, None, first.process.resume)

        when_sent(run, ClientPut, stall)
        written = program.put("k", b"first", w=1, timeout_s=9)
        other.put("k", b"later", written.context, w=3)
        second.process.resume()
        run.world.run(0.1)
        assert other.values(r=3) == (b"later",)


def test_put_that_is_cancelled_during_its_read_is_not_made():
    with started() as (run, _):
        program = Program(run, "program")
        program.put("k", b"old")
        task = program.start("put", "k", b"cancelled")
        run.world.after(0.0002, program.worker.process, task.cancel)
        run.world.run(1)
        assert program.values(r=3) == (b"old",)


def resend_delete(run, program, lost):
    """Delete "k" while a member goes away with the first attempt. Return the result."""

    def go_away():
        lost.process.pause()
        for other in run.cluster.coordinators:
            run.cluster.network.heal(program.name, other.name)
            run.cluster.network.heal(other.name, program.name)

    if lost in run.cluster.coordinators:
        when_sent(run, ClientPut, go_away)
    else:
        when_sent(run, Mint, hold, run.cluster.coordinators[0], lost)
    return program.delete("k", strict=False)


@PATHS
@pytest.mark.parametrize("resender", ["client", "coordinator"])
def test_resent_delete_replaces_a_value_that_an_owner_has_copied_before_the_call(native, resender):
    with started(native) as (run, owners):
        program = Program(run, "program", run.cluster.coordinators[0])
        program.put("k", b"old", program.get("k").context)
        for owner in owners[1:]:
            with down(run, owner, program, "wipe"):
                pass
            assert run.cluster.run(60, run.cluster.is_quiet)
        run.world.run(3)
        lost = run.cluster.coordinators[0] if resender == "client" else owners[0]
        assert not resend_delete(run, program, lost).degraded
        assert program.values() == ()


@pytest.mark.parametrize("is_resent", [False, True])
def test_largest_value_stays_readable_after_an_overwrite(is_resent, monkeypatch):
    size, usual = 100_000, Plan.settings

    def settings(plan):
        made = usual(plan)
        limits = replace(
            made.limits,
            value_bytes=size,
            sibling_bytes=size,
            batch_bytes=size,
            frame_bytes=2 * size,
        )
        return replace(made, limits=limits)

    monkeypatch.setattr(Plan, "settings", settings)
    with started() as (run, owners):
        program = Program(run, "program", run.cluster.coordinators[0])
        if is_resent:
            program.put("k", bytes(size), program.get("k").context)
            when_sent(run, Mint, hold, run.cluster.coordinators[0], owners[0])
        else:
            with down(run, owners[0], program):
                program.put("k", bytes(size))
        program.put("k", b"n" * size)
        assert program.values() == (b"n" * size,)
