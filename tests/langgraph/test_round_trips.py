"""The requests that a step needs. In virtual time, the load of the machine cannot change them."""

from collections import Counter

import pytest

from tests.langgraph.harness import Log, chain, delta_log, on, record_requests

STEPS = 20


def count_requests(in_virtual_time, durability, state=Log, text="."):
    counts = Counter()

    async def node(state):
        return {"log": [text]}

    async def scenario(saver):
        requests = record_requests(saver)
        graph = chain(saver, *[node] * STEPS, state=state)
        await graph.ainvoke({"log": []}, on(), durability=durability)
        counts.update(name for name, _ in requests)

    in_virtual_time(scenario)
    return counts


@pytest.mark.parametrize(
    ("durability", "puts"), [("sync", STEPS + 2), ("async", STEPS + 2), ("exit", 1)]
)
def test_step_costs_one_write_of_the_head(in_virtual_time, durability, puts):
    counts = count_requests(in_virtual_time, durability)
    assert counts.pop("put_many", 0) <= 1  # a page
    assert counts == {"get": 1, "put": puts}


def test_large_values_add_one_batch_to_a_step(in_virtual_time):
    counts = count_requests(in_virtual_time, "sync", text="." * 9000)
    assert counts == {"get": 1, "put": STEPS + 3, "put_many": STEPS}


def test_step_with_a_delta_channel_costs_two_writes_of_the_head(in_virtual_time):
    assert count_requests(in_virtual_time, "sync", delta_log())["put"] <= 2 * STEPS + 3
