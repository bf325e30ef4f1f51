"""Each operation is interrupted, or overtaken by another, at every one of its requests."""

import itertools
from contextlib import suppress

import pytest

from dynamo_ray.errors import ConditionFailedError, OperationTimeoutError
from dynamo_ray.langgraph import DynamoRaySaver, ThreadConflictError, layout
from dynamo_ray.langgraph.threads import paging, thread
from tests.langgraph.harness import (
    CLUSTER,
    checkpoint_of,
    contents,
    intercept,
    leftovers,
    new_prefix,
    on,
    serving,
    step,
    stored_keys,
    twin,
    written_keys,
)
from tests.support.loopback import run

WRITING = {"put", "delete", "put_many", "delete_many"}
LOG = ["x" * 8200, "y" * 1100, "z" * 1100]  # the last item replaces one of two stored parts
TEMPLATE = {}  # the keys of `prepared` without their prefix; copying them is quicker


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """Make a thread of a few checkpoints have pages, and values of several pieces."""
    monkeypatch.setattr(paging, "FLUSH_BYTES", 100)
    monkeypatch.setattr(layout, "PIECE_BYTES", 5000)
    TEMPLATE.clear()  # each test's virtual world draws the same random names again


class Died(Exception):
    """The process has died."""


def large(letter):
    return letter * 9000


async def prepared(client):
    """Return a checkpointer whose thread "t" has pages, shared large values and a subgraph."""
    if not TEMPLATE:
        saver = DynamoRaySaver(client, prefix="_")
        await saver.aput(on(checkpoint_ns="sub"), checkpoint_of(x=1), {}, {})
        first = {"kept": large("k"), "changed": large("a"), "log": LOG[:1]}
        await step(saver, metadata={"run_id": "first"}, **first)
        await step(saver, changed=large("b"), log=LOG[:2])
        TEMPLATE.update({key[1:]: found.value async for key, found in client.exact.scan("_/")})
    prefix = new_prefix()
    await client.exact.put_many({prefix.encode() + key: value for key, value in TEMPLATE.items()})
    return DynamoRaySaver(client, prefix=prefix)


async def put_writes(saver):
    if last := await saver.aget_tuple(on()):
        await saver.aput_writes(last.config, [("x", large("w")), ("y", 1)], "task")


OPERATIONS = {
    "first put": lambda saver: step(saver, "u", changed=large("c")),
    "put": lambda saver: step(saver, changed=large("c"), log=LOG),
    "put_writes": put_writes,
    "delete_thread": lambda saver: saver.adelete_thread("t"),
    "prune": lambda saver: saver.aprune(["t"]),
    "delete_for_runs": lambda saver: saver.adelete_for_runs(["first"]),
    "copy_thread": lambda saver: saver.acopy_thread("t", "u"),
}
# This collects garbage without changing the head, so a run does not notice it.
RIVALS = OPERATIONS | {"gc": lambda saver: saver.adelete_for_runs(["no such run"])}


async def both_threads(saver):
    return await contents(saver, "t"), await contents(saver, "u")


async def outcome_of(client, *operations):
    saver = await prepared(client)
    for name in operations:
        with suppress(ThreadConflictError):
            await RIVALS[name](saver)
    return await both_threads(saver)


class Fault:
    """Calls `strike` in place of a checkpointer's `index`th request of the given kinds."""

    def __init__(self, saver, index, strike, kinds=None):
        self.has_struck = False
        counter = itertools.count()

        async def hook(name, args, send):
            if (kinds is None or name in kinds) and next(counter) == index:
                self.has_struck = True
                return await strike(name, args, send)
            return await send()

        intercept(saver, hook)


@pytest.mark.extended
@pytest.mark.parametrize("name", OPERATIONS)
def test_crash_during_a_checkpointer_operation_leaves_old_or_new_state_and_is_cleaned_up(
    name, tmp_path
):
    """The process dies at a write, of which half arrives if it has several keys."""

    async def die(request, args, send):
        if request.endswith("_many") and len(args[0]) > 1:
            half = list(args[0])[1::2]
            await send({key: args[0][key] for key in half} if request == "put_many" else half)
        raise Died

    async def scenario():
        async with serving(tmp_path) as (_, client):
            before, after = await outcome_of(client), await outcome_of(client, name)
            assert before != after
            left_something = False
            for index in itertools.count():
                saver = await prepared(client)
                fault = Fault(dying := twin(saver), index, die, WRITING)
                with suppress(Died):
                    await OPERATIONS[name](dying)
                assert await both_threads(saver) in (before, after), index
                if not fault.has_struck:
                    break
                left_something |= bool(await leftovers(saver))
                await step(saver, "u" if name in ("first put", "copy_thread") else "t", small=1)
                assert await leftovers(saver) == [], index
                await both_threads(saver)  # raises if a page or a value is missing
            assert left_something
            assert await leftovers(saver) == []

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("arrives", ["in time", "after the retry"])
@pytest.mark.parametrize("name", OPERATIONS)
def test_checkpointer_operation_is_applied_exactly_once_even_if_a_write_times_out(
    name, arrives, tmp_path
):
    late = []

    async def time_out(request, args, send):
        if arrives == "in time":
            await send()
        else:
            late.append(send)
        raise OperationTimeoutError(2, 1, True)

    async def deliver_late(request, args, send):
        result = await send()
        with suppress(ConditionFailedError):
            while late:
                await late.pop()()
        return result

    async def scenario():
        async with serving(tmp_path) as (_, client):
            after = await outcome_of(client, name)
            for index in itertools.count():
                saver = await prepared(client)
                fault = Fault(unlucky := twin(saver), index, time_out, WRITING)
                intercept(unlucky, deliver_late)
                await OPERATIONS[name](unlucky)
                if not fault.has_struck:
                    break
                assert await both_threads(saver) == after, index
                assert await leftovers(saver) == [], index
            assert index > 1

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("slow", "fast"),
    [
        ("put", "prune"),
        ("put", "gc"),
        ("put", "delete_thread"),
        ("put", "put_writes"),
        ("prune", "put"),
        ("prune", "delete_thread"),
        ("delete_thread", "put"),
        ("copy_thread", "prune"),
        ("copy_thread", "first put"),
    ],
)
def test_operation_racing_with_another_writer_loses_no_data_and_leaves_no_garbage(
    slow, fast, tmp_path
):
    """The result is that of some order of the two, or of the fast one if the slow is refused."""

    async def scenario():
        async with serving(tmp_path) as (_, client):
            in_turn = [await outcome_of(client, slow, fast), await outcome_of(client, fast, slow)]
            alone = await outcome_of(client, fast)
            for index in itertools.count():
                saver = await prepared(client)

                async def overtake(request, args, send, saver=saver):
                    await RIVALS[fast](saver)
                    return await send()

                fault = Fault(overtaken := twin(saver), index, overtake)
                try:
                    await OPERATIONS[slow](overtaken)
                    expected = in_turn
                except ThreadConflictError:
                    assert fast not in ("prune", "gc"), "a cleanup must not disturb a run"
                    expected = [alone]
                if not fault.has_struck:
                    break
                assert await both_threads(saver) in expected, index
                assert await leftovers(saver) == [], index

    run(scenario())


def test_later_write_removes_the_orphaned_data_of_a_run_that_stalled_and_crashed(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (_, client):
            saver = await prepared(client)

            async def pause_and_die(request, args, send):
                if not any(b"/value/" in key for key in written_keys([(request, args)])):
                    return await send()
                await step(saver, small=1)
                await send()
                raise Died

            paused = twin(saver)
            intercept(paused, pause_and_die)
            with pytest.raises(Died):
                await OPERATIONS["put"](paused)
            assert await leftovers(saver)
            await step(saver, small=2)
            assert await leftovers(saver) == []
            for number in range(3 * thread.WATCHED_EPOCHS):
                await step(saver, small=number)
            head = (await saver._threads.named("t").read()).head
            assert len(head.ended) < 2 * thread.WATCHED_EPOCHS

    run(scenario())


def test_fork_from_a_checkpoint_that_is_pruned_meanwhile_is_refused(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (_, client):
            saver = await prepared(client)
            old = await saver.aget_tuple((await saver.aget_tuple(on())).parent_config)
            await saver.aprune(["t"])
            fork = {**old.checkpoint, "id": checkpoint_of()["id"]}  # shares the large values
            with pytest.raises(ThreadConflictError, match="no longer has the checkpoint"):
                await saver.aput(old.config, fork, {}, {})
            with pytest.raises(ThreadConflictError, match="no longer has the checkpoint"):
                await saver.aget_delta_channel_history(config=old.config, channels=["x"])

    run(scenario())


def test_checkpoint_listing_is_consistent_while_checkpoints_are_being_deleted(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (_, client):
            for index in itertools.count():
                saver = await prepared(client)
                before = await contents(saver)

                async def remove(request, args, send, saver=saver):
                    await OPERATIONS["delete_for_runs"](saver)
                    return await send()

                fault = Fault(reader := twin(saver), index, remove)
                assert await contents(reader) in (before, await contents(saver)), index
                if not fault.has_struck:
                    break

    run(scenario())


def test_subgraph_checkpoint_is_found_even_if_the_history_is_pruned_during_the_read(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (_, client):
            saver = await prepared(client)

            async def prune(request, args, send):
                await saver.aprune(["t"])
                return await send()

            fault = Fault(reader := twin(saver), 0, prune, {"keys"})
            assert (await reader.aget(on(checkpoint_ns="sub")))["channel_values"] == {"x": 1}
            assert fault.has_struck

    run(scenario())


def test_timeout_during_a_prune_loses_no_write_of_a_concurrent_run(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (_, client):
            saver = await prepared(client)
            live = (await saver.aget_tuple(on())).config
            await saver.aput_writes(live, [("x", 1)], "early")

            async def time_out(request, args, send):
                await send()
                await saver.aput_writes(live, [("x", 2)], "late")
                raise OperationTimeoutError(2, 1, True)

            Fault(pruner := twin(saver), 0, time_out, {"put"})
            await pruner.aprune(["t"])
            (latest,) = [one async for one in saver.alist(on(checkpoint_ns=""))]
            assert latest.pending_writes == [("early", "x", 1), ("late", "x", 2)]

    run(scenario())


def test_run_continues_while_a_node_is_killed(tmp_path):
    async def scenario():
        async with serving(tmp_path, CLUSTER) as (cluster, client):
            saver = await prepared(client)

            async def kill(request, args, send):
                await cluster.kill_node("n2")
                return await send()

            Fault(saver, 1, kill, WRITING)
            await OPERATIONS["put"](saver)
            values, _ = (await contents(saver))[0]
            assert values == {"kept": large("k"), "changed": large("c"), "log": LOG}
            await saver.adelete_thread("t")
            assert await stored_keys(saver) == []

    run(scenario())
