"""The requests that a step needs. In virtual time, the load of the machine cannot change them."""

import asyncio
from collections import Counter

import pytest

from dynamo_ray.langgraph import UnreadableDataError, activity, run
from dynamo_ray.langgraph.threads import page_listing
from tests.langgraph.harness import (
    Log,
    chain,
    checkpoint_of,
    delta_log,
    intercept,
    on,
    record_requests,
    step,
)

STEPS = 20


def count_requests(in_virtual_time, durability, state=Log, text="."):
    counts = Counter()

    async def node(state):
        return {"log": [text]}

    async def scenario(saver):
        requests = record_requests(saver)
        graph = chain(saver, *[node] * STEPS, state=state)
        await graph.ainvoke({"log": []}, on(), durability=durability)
        for name, (key, *_) in requests:
            counts["put of data" if name == "put" and b"/data/" in key else name] += 1

    in_virtual_time(scenario)
    return counts


@pytest.mark.parametrize(
    ("durability", "puts"), [("sync", STEPS + 2), ("async", STEPS + 2), ("exit", 1)]
)
def test_graph_step_costs_one_write_request(in_virtual_time, durability, puts):
    counts = count_requests(in_virtual_time, durability)
    assert counts.pop("put of data", 0) <= 1  # a page
    assert counts == {"get": 1, "put": puts}


def test_large_values_add_one_batch_request_to_a_graph_step(in_virtual_time):
    counts = count_requests(in_virtual_time, "sync", text="." * 9000)
    assert counts == {"get": 1, "put": STEPS + 3, "put_many": STEPS}


def test_graph_step_with_a_delta_channel_costs_at_most_two_write_requests(in_virtual_time):
    assert count_requests(in_virtual_time, "sync", delta_log())["put"] <= 2 * STEPS + 3


def test_consecutive_graph_invocations_are_not_delayed_by_the_checkpointers_timers(
    in_virtual_time, monkeypatch
):
    monkeypatch.setattr(run, "LINGER_S", 10)
    monkeypatch.setattr(activity, "GAP_S", 10)

    async def node(state):
        return {"log": ["."]}

    async def scenario(saver):
        _kept_alive = activity.Activity.of(saver._threads.named("t"))
        async with asyncio.timeout(5):
            for _ in range(2):
                await chain(saver, node).ainvoke({"log": []}, on(), durability="sync")

    in_virtual_time(scenario, prefix="no timer")  # apart from other tests' cancelled runs


async def write_pages(saver, count):
    """Write a thread with about `count` pages, and return the configs of its checkpoints."""
    return [await step(saver, text=bytes(6000), n=n) for n in range(3 * count)]


def test_reading_recent_checkpoints_does_not_list_the_keys_of_the_whole_history(
    in_virtual_time, monkeypatch
):
    monkeypatch.setattr(page_listing, "FIRST_KEYS", 3)
    listed = []

    async def hook(name, args, send):
        result = await send()
        listed.extend(result if name == "keys" else ())
        return result

    async def scenario(saver):
        configs = await write_pages(saver, 20)
        intercept(saver, hook)
        assert len([one async for one in saver.alist(on(), limit=1)]) == 1 and not listed
        assert (await saver.aget(configs[-6]))["channel_values"]["n"] == 54 and len(listed) == 3
        assert (await saver.aget(configs[0]))["channel_values"]["n"] == 0
        numbers = [one.checkpoint["channel_values"]["n"] async for one in saver.alist(on())]
        assert numbers == list(reversed(range(60)))

    in_virtual_time(scenario)


def test_old_checkpoint_is_found_by_id_even_if_its_id_sorts_after_newer_ones(
    in_virtual_time, monkeypatch
):
    monkeypatch.setattr(page_listing, "FIRST_KEYS", 2)

    async def scenario(saver):
        config = await saver.aput(on(), checkpoint_of(n="ahead") | {"id": "f" * 36}, {}, {})
        await write_pages(saver, 5)
        assert (await saver.aget(config))["channel_values"] == {"n": "ahead"}

    in_virtual_time(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("missing", [0, 2, 3, -1])
def test_listing_checkpoints_raises_if_any_stored_page_of_history_is_missing(
    in_virtual_time, monkeypatch, missing
):
    monkeypatch.setattr(page_listing, "FIRST_KEYS", 3)

    async def scenario(saver):
        await write_pages(saver, 8)
        pages = await saver._connection.keys(b"langgraph/data/")
        await saver._connection.delete_many([pages[missing]])
        with pytest.raises(UnreadableDataError, match="a page of thread"):
            _ = [one async for one in saver.alist(on())]

    in_virtual_time(scenario)


def test_delta_channel_history_is_read_in_batched_requests(in_virtual_time):
    async def node(state):
        return {"log": ["." * 6000]}

    async def scenario(saver):
        graph = chain(saver, *[node] * STEPS, state=delta_log())
        await graph.ainvoke({"log": []}, on())
        requests = record_requests(saver)
        assert len((await graph.aget_state(on())).values["log"]) == STEPS
        assert [name for name, _ in requests].count("get_many") == 1

    in_virtual_time(scenario)
