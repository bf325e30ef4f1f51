"""Checkpoints that are put again, or imported in any order, take their place in the history."""

import asyncio
import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import Context
from types import SimpleNamespace

import pytest
from langgraph.checkpoint.base import id as checkpoint_ids
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import InvalidUpdateError

from dynamo_ray.langgraph import DynamoRaySaver, ThreadMovedOnError
from dynamo_ray.langgraph.threads import paging
from tests.langgraph.harness import (
    chain,
    checkpoint_of,
    delta_log,
    leftovers,
    on,
    record_requests,
    step,
)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(paging, "FLUSH_BYTES", 1500)


@pytest.fixture
def set_clock(monkeypatch):
    """Return a function that sets the time, in seconds, from which checkpoints get their ids."""

    def set_to(second):
        clock = SimpleNamespace(time_ns=lambda: int((1_800_000_000 + second) * 1e9))
        monkeypatch.setattr(checkpoint_ids, "time", clock)
        monkeypatch.setattr(checkpoint_ids, "_last_v6_timestamp", None)

    return set_to


async def answer(state):
    return {"log": ["answer"]}


def graph_of(saver):
    return chain(saver, answer, chain(True, answer), state=delta_log())


async def conversation():
    """Return a saver whose thread has a subgraph, a delta channel and a fork."""
    graph = graph_of(saver := InMemorySaver())
    await graph.ainvoke({"log": ["first"]}, on())
    early = (await graph.aget_state(on())).config
    await graph.ainvoke({"log": ["abandoned"]}, on())
    await graph.ainvoke({"log": ["second"]}, early)
    return saver


async def put(saver, found, thread_id="t", **metadata):
    namespace = found.config["configurable"]["checkpoint_ns"]
    parent = found.parent_config and found.parent_config["configurable"]["checkpoint_id"]
    config = on(thread_id, checkpoint_ns=namespace, checkpoint_id=parent)
    versions = found.checkpoint["channel_versions"]
    config = await saver.aput(config, found.checkpoint, found.metadata | metadata, versions)
    for task_id, writes in itertools.groupby(found.pending_writes, lambda write: write[0]):
        await saver.aput_writes(config, [write[1:] for write in writes], task_id)


async def view(saver, thread_id="t"):
    def facts(one):
        return one.checkpoint, one.metadata, one.pending_writes

    seen = [(await graph_of(saver).aget_state(on(thread_id))).values]
    for namespace in ("", "n1"):
        config = on(thread_id, checkpoint_ns=namespace)
        listed = [one async for one in saver.alist(config)]
        page = [one async for one in saver.alist(config, before=listed[2].config, limit=3)]
        seen += map(facts, [await saver.aget_tuple(config), *listed, *page])
    return seen


@pytest.mark.extended
@pytest.mark.parametrize("order", ["as listed", "oldest first", 1, 2])
def test_checkpoints_imported_in_any_order_form_the_original_history(in_virtual_time, order):
    async def scenario(saver):
        model = await conversation()
        listed = list(model.list(None))
        if order != "as listed":
            listed.reverse() if order == "oldest first" else random.Random(order).shuffle(listed)
        assert await saver.aget_tuple(on()) is None
        for found in listed:
            await put(saver, found)
        assert await view(saver) == await view(model)
        for found in listed[::4]:
            for one in (saver, model):
                await put(one, await one.aget_tuple(found.config), rating=5)
        await saver.acopy_thread("t", "u")
        assert await view(saver) == await view(model) == await view(saver, "u")

        await saver.aprune(["u"])
        expected = await graph_of(model).ainvoke({"log": ["third"]}, on())
        for thread_id in "tu":
            assert await graph_of(saver).ainvoke({"log": ["third"]}, on(thread_id)) == expected
        requests = record_requests(saver)
        await saver.aget_tuple(on())
        assert len(requests) == 1 and await leftovers(saver) == []

    in_virtual_time(scenario)


async def ids(saver, thread_id="t"):
    listed = "".join([one.checkpoint["id"] async for one in saver.alist(on(thread_id))])
    assert (await saver.aget(on(thread_id)))["id"] == listed[0]
    return listed


@pytest.mark.extended
def test_history_orders_checkpoints_by_ancestry_even_if_their_ids_sort_differently(in_virtual_time):
    async def scenario(saver):
        for order in itertools.permutations([("9", None), ("7", "9"), ("5", "7"), ("6", "5")]):
            for name, parent in order:
                config = on(order, checkpoint_id=parent)
                await saver.aput(config, checkpoint_of() | {"id": name}, {}, {})
            assert await ids(saver, order) == "6579"

    in_virtual_time(scenario)


def test_rewriting_an_old_checkpoint_does_not_make_it_the_latest_even_if_its_id_sorts_last(
    in_virtual_time,
):
    async def scenario(saver):
        first = await saver.aput(on(), checkpoint_of(), {"step": 0}, {})
        ahead = checkpoint_of() | {"id": "f" * 36}
        await saver.aput(first, ahead, {"step": 1}, {})
        fork = await chain(saver, answer).aupdate_state(first, {"log": ["fork"]}, as_node="n0")
        await saver.aget_tuple(first)
        await saver.aput(first, ahead, {"step": 1, "rating": 5}, {})
        assert (await saver.aget_tuple(on())).config == fork

    in_virtual_time(scenario)


# A program's config may have every default, as those of LangGraph do.
any_config = pytest.mark.parametrize(
    "options", [{}, {"recursion_limit": 50, "tags": [], "metadata": {}, "callbacks": None}]
)


def elsewhere(work):
    return asyncio.create_task(work, context=Context())


def in_a_thread(function, *arguments):
    with ThreadPoolExecutor() as pool:
        pool.submit(Context().run, function, *arguments).result()


@any_config
@pytest.mark.parametrize("is_imported", [False, True])
def test_checkpoint_that_another_made_between_two_reads_does_not_become_the_latest(
    in_virtual_time, is_imported, options
):
    async def scenario(saver):
        def run_elsewhere(word):
            return elsewhere(chain(saver, answer).ainvoke({"log": [word]}, on()))

        await run_elsewhere("first")
        parent = (await saver.aget_tuple(on())).config
        child = checkpoint_of()
        if not is_imported:
            await elsewhere(saver.aput(parent, child, {"step": 2}, {}))
        await run_elsewhere("second")
        latest = (await saver.aget_tuple(on())).config
        await saver.aput(parent | options, child, {"step": 2, "rating": 5}, {})
        assert (await saver.aget_tuple(on())).config == latest

    in_virtual_time(scenario)


@any_config
@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("when", ["before both reads", "between them", "after both"])
def test_checkpoint_imported_after_two_reads_is_sorted_by_its_id(
    in_virtual_time, set_clock, options, is_own, when
):
    async def scenario(saver):
        set_clock(0)
        parent = await elsewhere(step(saver))
        for second, moment in enumerate(["before both reads", "between them", "after both"], 1):
            if moment == when:
                set_clock(100)
                work = saver.aput(parent, checkpoint_of(), {}, {})
                latest = await (work if is_own else elsewhere(work))
            if moment == "between them":
                set_clock(1.5)
                imported = checkpoint_of()
            set_clock(second)
            if moment != "after both":
                await saver.aget_tuple(parent)
        is_stale = when == "after both" and not is_own
        with pytest.raises(ThreadMovedOnError) if is_stale else nullcontext():
            await saver.aput(parent | options, imported, {}, {})
        assert (await saver.aget_tuple(on())).config == latest

    in_virtual_time(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("meanwhile", ["nothing", "writes", "a step"])
def test_update_of_an_old_checkpoint_becomes_the_latest_if_the_clock_is_behind(
    saver, monkeypatch, set_clock, is_blocking, meanwhile
):
    graph, reads, read = chain(saver, "a"), itertools.count(), saver._get_tuple
    set_clock(100)
    graph.invoke({"log": ["first"]}, on())
    last, old, *_ = [one.config for one in graph.get_state_history(on())]

    def interrupted_read(config):
        is_second = next(reads) == 1
        if is_second and meanwhile == "writes":
            in_a_thread(saver.put_writes, last, [("log", ["written"])], "task")
        if is_second and meanwhile == "a step":
            in_a_thread(saver.put, last, checkpoint_of(), {}, {})
        return read(config)

    set_clock(0)
    monkeypatch.setattr(saver, "_get_tuple", interrupted_read)
    update = old, {"log": ["update"]}, "n0"
    new = graph.update_state(*update) if is_blocking else asyncio.run(graph.aupdate_state(*update))
    assert next(reads) == 2
    assert saver.get_tuple(on()).config == new


@any_config
@pytest.mark.parametrize("before", ["a read", "two reads", "an update"])
@pytest.mark.parametrize("has_imports", [False, True])
@pytest.mark.parametrize("later", [1, 12], ids=["in the head", "in a page"])
def test_rewriting_a_checkpoint_from_a_fast_clock_does_not_make_it_the_latest(
    in_virtual_time, set_clock, options, before, has_imports, later
):
    async def scenario(saver):
        set_clock(0)
        old = checkpoint_of()
        parent = await elsewhere(step(saver))
        if has_imports:
            await elsewhere(saver.aput(on(), old, {}, {}))
        set_clock(20)
        child = (await elsewhere(saver.aget_tuple(await elsewhere(step(saver))))).checkpoint
        for _ in range(later):
            latest = await elsewhere(step(saver))

        set_clock(10)
        if before == "an update":
            latest = await chain(saver, answer).aupdate_state(parent, {"log": ["u"]}, "n0")
        else:
            await saver.aget_tuple(parent)
        set_clock(30)
        if before == "two reads":
            await saver.aget_tuple(on())
        await saver.aput(parent | options, child, {"rating": 5}, {})
        assert (await saver.aget_tuple(on())).config == latest
        assert [one.checkpoint async for one in saver.alist(on(), filter={"rating": 5})] == [child]

    in_virtual_time(scenario)


@pytest.mark.parametrize("first", ["a read", "an update that fails"])
def test_checkpoint_imported_after_an_update_does_not_undo_it(in_virtual_time, first):
    async def scenario(saver):
        parent = await elsewhere(step(saver))
        if first == "a read":
            await saver.aget_tuple(on())
        else:
            with pytest.raises(InvalidUpdateError):
                await chain(saver, answer).aupdate_state(on(), {}, "no such node")
        imported = checkpoint_of()
        latest = await chain(saver, answer).aupdate_state(on(), {"log": ["u"]}, "n0")
        await saver.aput(parent, imported, {}, {})
        assert (await saver.aget_tuple(on())).config == latest

    in_virtual_time(scenario)


def test_checkpoint_imported_after_two_updates_that_fail_is_sorted_by_its_id(in_virtual_time):
    async def scenario(saver):
        async def fail():
            with pytest.raises(InvalidUpdateError):
                await chain(saver, answer).aupdate_state(parent, {}, "no such node")

        parent = await elsewhere(step(saver))
        await fail()
        imported = checkpoint_of()
        latest = await elsewhere(step(saver))
        await fail()
        await saver.aput(parent, imported, {}, {})
        assert (await saver.aget_tuple(on())).config == latest

    in_virtual_time(scenario)


class Importing(DynamoRaySaver):
    """Imports a missing thread from `source`, newest first, when it is read."""

    async def aget_tuple(self, config):
        if await super().aget_tuple(on()) is None:
            for found in self.source.list(on()):
                await put(self, found)
        return await super().aget_tuple(config)


class Annotating(DynamoRaySaver):
    """Puts the parent of each checkpoint again, with more metadata."""

    async def aput(self, config, *arguments):
        parent = await super().aget_tuple(config)
        child = await super().aput(config, *arguments)
        await super().aput(parent.parent_config, parent.checkpoint, {"has_child": True}, {})
        return child


class Shielding(DynamoRaySaver):
    """Puts in another task."""

    async def aput(self, *arguments):
        return await asyncio.shield(super().aput(*arguments))


@pytest.mark.parametrize(
    "kind, is_fork",
    [(Importing, False), (Annotating, False), (Shielding, False), (Shielding, True)],
)
def test_update_through_a_subclass_becomes_the_latest(in_virtual_time, set_clock, kind, is_fork):
    async def scenario(saver):
        subclass = kind(saver._connection.client)
        subclass.source = InMemorySaver()
        graph = chain(subclass.source if kind is Importing else saver, answer)
        set_clock(100)
        await elsewhere(graph.ainvoke({"log": ["first"]}, on()))
        first = (await elsewhere(graph.aget_state(on()))).config
        await elsewhere(graph.ainvoke({"log": ["second"]}, on()))

        set_clock(0)
        await chain(subclass, answer).aupdate_state(
            first if is_fork else on(), {"log": ["u"]}, "n0"
        )
        second = [] if is_fork else ["second", "answer"]
        state = await chain(saver, answer).aget_state(on())
        assert state.values == {"log": ["first", "answer", *second, "u"]}

    in_virtual_time(scenario)
