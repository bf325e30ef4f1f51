"""Checkpoints that are put again, or imported in any order, take their place in the history."""

import asyncio
import itertools
import random
from contextvars import Context

import pytest
from langgraph.checkpoint.memory import InMemorySaver

from dynamo_ray.add_ons.langgraph.threads import paging
from tests.add_ons.langgraph.harness import (
    chain,
    checkpoint_of,
    delta_log,
    leftovers,
    on,
    record_requests,
)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(paging, "FLUSH_BYTES", 1500)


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


@pytest.mark.parametrize("options", [{}, {"recursion_limit": 50}])
@pytest.mark.parametrize("is_imported", [False, True])
def test_checkpoint_that_another_made_between_two_reads_does_not_become_the_latest(
    in_virtual_time, is_imported, options
):
    async def scenario(saver):
        def run_elsewhere(word):
            work = chain(saver, answer).ainvoke({"log": [word]}, on())
            return asyncio.create_task(work, context=Context())

        await run_elsewhere("first")
        parent = (await saver.aget_tuple(on())).config
        child = checkpoint_of()
        if not is_imported:
            await asyncio.create_task(saver.aput(parent, child, {"step": 2}, {}), context=Context())
        await run_elsewhere("second")
        latest = (await saver.aget_tuple(on())).config
        await saver.aput(parent | options, child, {"step": 2, "rating": 5}, {})
        assert (await saver.aget_tuple(on())).config == latest

    in_virtual_time(scenario)
