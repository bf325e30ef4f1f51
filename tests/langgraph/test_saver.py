"""The checkpointer with real graphs: names, sizes, delta channels, cost, and known pitfalls."""

import asyncio
import copy
import os
import pickle
import subprocess
import sys
import time
from collections import Counter
from typing import Annotated, TypedDict

import cloudpickle
import pytest
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.base import id as checkpoint_ids
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, StateGraph
from langgraph.types import Command, Send, interrupt

import dynamo_ray
from dynamo_ray import BadRequestError
from dynamo_ray.langgraph import DynamoRaySaver, DynamoRayStore, UnreadableDataError
from dynamo_ray.langgraph.activity import Activity
from dynamo_ray.langgraph.threads import paging
from tests.langgraph.harness import (
    DURABILITIES,
    Log,
    chain,
    checkpoint_of,
    delta_log,
    leftovers,
    new_prefix,
    on,
    record_requests,
    step,
    stored_keys,
    written_keys,
)

pytestmark = pytest.mark.extended


def counting(saver, steps):
    """Compile a graph whose one node runs `steps` times."""
    builder = StateGraph(TypedDict("Count", {"count": int}))
    builder.add_node("add", lambda state: {"count": state["count"] + 1}).add_edge(START, "add")
    builder.add_conditional_edges("add", lambda state: END if state["count"] == steps else "add")
    return builder.compile(checkpointer=saver)


def kinds(requests):
    return Counter(name for name, _ in requests)


# ---- names


def test_savers_with_different_prefixes_neither_see_nor_delete_each_others_threads(client):
    prefix = new_prefix()
    savers = [DynamoRaySaver(client, prefix=prefix + end) for end in ("", "/head", "x")]
    for number, saver in enumerate(savers):
        chain(saver, str(number)).invoke({"log": []}, on())
    assert len(list(savers[0].list(None))) == 3
    savers[0].delete_thread("t")
    states = [chain(saver, "").get_state(on()).values for saver in savers]
    assert states == [{}, {"log": ["1"]}, {"log": ["2"]}]


def test_any_string_is_a_valid_thread_id(saver):
    names = [
        "a",
        "a/",
        "a/b",
        "a:b|c",
        "a%2F",
        "!",
        "",
        " ",
        "\0",
        "ü\ud800",
        "x" * 3000,
        "x" * 3001,
    ]
    for number, name in enumerate(names):
        saver.put(on(name, checkpoint_ns=name), checkpoint_of(n=number, big="v" * 9000), {}, {})
    saver.delete_thread("a")
    listed = {
        one.config["configurable"]["thread_id"]: one.checkpoint["channel_values"]["n"]
        for one in saver.list(None)
    }
    assert listed == {name: number for number, name in enumerate(names) if name != "a"}


def test_thread_interrupted_in_a_subgraph_can_be_resumed_and_then_deleted_completely(saver):
    graph = chain(saver, "x" * 20_000, chain(None, lambda state: {"log": [interrupt("?")]}))
    graph.invoke({"log": []}, on("a:b"))
    assert graph.get_state(on("a:b"), subgraphs=True).tasks[0].state.next == ("n0",)
    assert graph.invoke(Command(resume="yes"), on("a:b"))["log"][-1] == "yes"
    saver.delete_thread("a:b")
    assert asyncio.run(stored_keys(saver)) == []


# ---- sizes


def test_graph_steps_do_not_rewrite_a_large_unchanged_value(saver):
    class State(TypedDict):
        file: bytes
        small: str
        step: int

    graph = chain(saver, lambda _: {"step": 1}, lambda _: {"step": 2}, state=State)
    file = os.urandom(40_000_000)
    saver.put(on(), checkpoint_of(file=file, small="kept"), {"step": 0}, {})
    requests = record_requests(saver)
    graph.invoke({"step": 0}, on())
    assert all(b"/head/" in key for key in written_keys(requests))
    assert graph.get_state(on()).values == {"file": file, "small": "kept", "step": 2}
    saver.delete_thread("t")
    assert asyncio.run(stored_keys(saver)) == []


def test_checkpoint_with_many_channels_and_large_metadata_exceeds_no_limit(saver):
    values = {f"c{number}": os.urandom(8000) for number in range(200)}
    metadata = {"note": "n" * 1_500_000}
    config = saver.put(on(), checkpoint_of(**values), metadata, {})
    saver.put_writes(config, list(values.items()), "task")
    (found,) = saver.list(on(), filter=metadata)
    assert found.checkpoint["channel_values"] == values
    assert found.pending_writes == [("task", *write) for write in values.items()]


def test_step_with_many_parallel_tasks_stores_all_writes_in_few_requests(saver):
    builder = StateGraph(Log).add_node("work", lambda number: {"log": [f"{number:300}"]})
    builder.add_conditional_edges(START, lambda _: [Send("work", n) for n in range(200)])
    graph = builder.compile(checkpointer=saver)
    requests = record_requests(saver)
    asyncio.run(graph.ainvoke({"log": []}, on(), durability="sync"))
    assert kinds(requests)["put"] < 200
    _, wide, _ = saver.list(on())
    assert sorted(int(value[0]) for _, _, value in wide.pending_writes) == list(range(200))


# ---- cost


def test_latest_checkpoint_costs_one_get_and_listing_reads_the_history_only_once(saver):
    graph = counting(saver, 150)
    graph.invoke({"count": 0}, on())
    pages = [key for key in asyncio.run(stored_keys(saver)) if b"/page/" in key]
    requests = record_requests(saver)
    assert graph.get_state(on()).values == {"count": 150}
    assert kinds(requests) == {"get": 1}

    requests.clear()
    listed = list(saver.list(on()))
    assert [one.metadata["step"] for one in listed] == list(range(150, -2, -1))
    assert all(one.pending_writes for one in listed[1:])
    read = [key for name, args in requests if name == "get_many" for key in args[0]]
    assert len(pages) > 3 and sorted(read) == pages
    assert kinds(requests) == {"get": 2, "keys": 1, "get_many": 1}

    requests.clear()
    assert saver.get_tuple(listed[100].config) == listed[100]
    assert sum(len(args[0]) for name, args in requests if name == "get_many") <= 2
    page = saver.list(on(checkpoint_ns=""), before=listed[50].config, limit=40)
    assert list(page) == listed[51:91]


# ---- delta channels


@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.parametrize("snapshot_frequency", [4, 1000])
def test_graph_state_stored_as_deltas_survives_prune_copy_and_run_deletion(
    saver, snapshot_frequency, durability, monkeypatch
):
    monkeypatch.setattr(paging, "FLUSH_BYTES", 2000)
    graph, expected = chain(saver, "a", "b", state=delta_log(snapshot_frequency)), []
    for number in range(3):
        config = on(run_id=f"run {number}")
        graph.invoke({"log": [number]}, config, durability=durability)
        expected += [number, "a", "b"]
        saver.prune(["t"]) if number else saver.delete_for_runs(["run 9"])
        assert graph.get_state(on()).values == {"log": expected}
    assert len(list(saver.list(on()))) == 1
    graph.invoke({"log": [3]}, on(run_id="last"), durability=durability)
    saver.delete_for_runs(["run 2"])
    assert {one.metadata["run_id"] for one in saver.list(on())} == {"last"}
    saver.copy_thread("t", "u")
    assert graph.get_state(on("u")).values == {"log": [*expected, 3, "a", "b"]}
    assert asyncio.run(leftovers(saver)) == []


def test_reading_a_thread_with_missing_data_raises_instead_of_returning_an_empty_state(
    saver, client, monkeypatch
):
    monkeypatch.setattr(paging, "FLUSH_BYTES", 1)
    graph = chain(saver, "a", "b", state=delta_log())
    graph.invoke({"log": []}, on())
    asyncio.run(step(saver, "u", big="x" * 9000))
    client.exact.delete_many(key for key in asyncio.run(stored_keys(saver)) if b"/data/" in key)
    with pytest.raises(UnreadableDataError, match="a page of thread 't' is missing"):
        graph.get_state(on())
    with pytest.raises(UnreadableDataError, match="a large value of thread 'u' is missing"):
        saver.get_tuple(on("u"))


# ---- pitfalls


def test_checkpoints_stay_in_order_if_the_clock_goes_back_between_runs(saver, monkeypatch):
    monkeypatch.setattr(paging, "FLUSH_BYTES", 1)
    graph = chain(saver, "a")
    graph.invoke({"log": ["on time"]}, on())
    clock = type("Clock", (), {"time_ns": staticmethod(lambda: time.time_ns() - 600 * 10**9)})
    monkeypatch.setattr(checkpoint_ids, "time", clock)
    monkeypatch.setattr(checkpoint_ids, "_last_v6_timestamp", None)
    graph.invoke({"log": ["slow"]}, on())
    assert graph.get_state(on()).values == {"log": ["on time", "a", "slow", "a"]}
    history = list(saver.list(on(checkpoint_ns="")))
    assert history[0].checkpoint["id"] < history[-1].checkpoint["id"]
    assert [one.metadata["step"] for one in history] == [4, 3, 2, 1, 0, -1]
    assert list(saver.list(on(checkpoint_ns=""), before=history[1].config)) == history[2:]


def test_config_entries_are_saved_as_metadata_unless_their_name_starts_with_two_underscores(saver):
    chain(saver, "a").invoke({"log": []}, on(user="ann", __token="secret"))
    metadata = saver.get_tuple(on()).metadata
    assert metadata["user"] == "ann" and "secret" not in str(metadata)


def test_branches_with_equal_channel_versions_keep_their_own_values(saver):
    saver.put(on(), checkpoint_of(1, big="o" * 9000), {}, {"big": 1})
    base = saver.get_tuple(on()).config
    left = saver.put(base, checkpoint_of(2, big="l" * 9000), {}, {"big": 2})
    right = saver.put(base, checkpoint_of(2, big="r" * 9000), {}, {"big": 2})
    child = saver.put(left, checkpoint_of(2, big="l" * 9000), {}, {})
    firsts = [saver.get(one)["channel_values"]["big"][0] for one in (left, right, child)]
    assert firsts == ["l", "r", "l"]


def test_checkpointer_with_an_unconnected_async_client_works_in_any_loop(address):
    saver = DynamoRaySaver(dynamo_ray.async_client(**address), prefix=new_prefix())
    for one in (saver, saver, pickle.loads(cloudpickle.dumps(saver))):
        assert asyncio.run(one.aget_tuple(on())) is None


def test_checkpointer_can_be_copied_and_pickled(saver):
    clone = copy.copy(saver)  # as `compile` does, with an allowlist
    assert clone._runs is saver._runs
    chain(clone, "a").invoke({"log": []}, on())
    config = pickle.loads(pickle.dumps(saver.get_tuple(on()).config))
    assert type(config["configurable"]["thread_id"]) is str
    restored = pickle.loads(cloudpickle.dumps(saver))  # as Ray sends it
    with restored._connection.client:
        assert chain(restored, "a").get_state(config).values == {"log": ["a"]}


@pytest.mark.parametrize("durability", ["async", "exit"])
def test_chat_message_history_matches_that_of_langgraphs_in_memory_saver(saver, durability):
    class State(TypedDict):
        messages: Annotated[list, TranscriptChannel]

    def says(text, name):
        return lambda _: {"messages": [AIMessage(text, id=name)]}

    def program(saver):
        nodes = says("a", "1"), says("b", "2"), lambda _: {}, says("edited", "2"), says("c", "3")
        graph = chain(saver, *nodes, state=State)
        for name in "xy":
            graph.invoke({"messages": [HumanMessage(name, id=name)]}, on(), durability=durability)
        graph.update_state(on(), {"messages": [RemoveMessage("1")]})
        return [state.values for state in graph.get_state_history(on())]

    assert program(saver) == program(InMemorySaver())


@pytest.mark.parametrize("kind", ["InMemorySaver", "another prefix"])
def test_thread_from_another_checkpointer_can_be_imported_and_continued(saver, client, kind):
    old = (
        InMemorySaver() if kind == "InMemorySaver" else DynamoRaySaver(client, prefix=new_prefix())
    )
    chain(old, "a").invoke({"log": []}, on())
    for one in map(old.get_tuple, reversed([one.config for one in old.list(on())])):
        saver.put(one.parent_config or on(), one.checkpoint, one.metadata, {})
    assert chain(saver, "b").invoke({"log": []}, on()) == {"log": ["a", "b"]}
    assert len(list(old.list(on()))) == 3


def test_async_client_serves_synchronous_calls_only_from_other_threads(address):
    async def scenario():
        async with await dynamo_ray.connect_async(**address) as client:
            graph = chain(DynamoRaySaver(client, prefix=new_prefix()), "a")
            assert await asyncio.to_thread(graph.invoke, {"log": []}, on()) == {"log": ["a"]}
            with pytest.raises(BadRequestError, match="use the asynchronous method"):
                graph.get_state(on())

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda saver, client: DynamoRaySaver("shop"), "must be a Client or an AsyncClient"),
        (lambda saver, client: DynamoRaySaver(client, prefix=""), "prefix must be"),
        (lambda saver, client: DynamoRaySaver(client, ttl_s=0), "ttl_s must be"),
        (lambda saver, client: saver.turn("t", wait_s=-1), "wait_s must be"),
        (lambda saver, client: saver.turn(None), "pass a thread_id"),
        (lambda saver, client: saver.prune("t", strategy="delete"), "must be a list of ids"),
        (lambda saver, client: saver.prune(["t"], strategy="all"), "strategy must be"),
        (lambda saver, client: saver.put_writes(on(), [("x", 1)], "task"), "checkpoint_id"),
    ],
)
def test_bad_argument_is_explained(saver, client, call, message):
    with pytest.raises(BadRequestError, match=message):
        call(saver, client)


def test_import_without_langgraph_installed_says_how_to_install_it():
    code = "import sys; sys.modules['langgraph'] = None; import dynamo_ray.langgraph"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60
    )
    assert result.stderr.endswith("run: pip install langgraph\n")


def test_store_with_a_blocking_client_shares_items_between_langgraph_threads(saver, client):
    store = DynamoRayStore(client, prefix=saver._threads._prefix)

    def remember(state, runtime):
        runtime.store.put(("users", "ann"), state["log"][0], {"seen": True})
        return {"log": [item.key for item in runtime.store.search(("users",))]}

    graph = StateGraph(Log).add_node(remember).add_edge(START, "remember")
    graph = graph.compile(checkpointer=saver, store=store)
    graph.invoke({"log": ["tea"]}, on("t"))
    assert asyncio.run(graph.ainvoke({"log": ["rye"]}, on("u"))) == {"log": ["rye", "rye", "tea"]}
    assert asyncio.run(store.aget(("users", "ann"), "tea")).value == {"seen": True}


@pytest.mark.timeout(60)
def test_consecutive_synchronous_graph_runs_start_without_delay(saver, monkeypatch):
    monkeypatch.setattr("dynamo_ray.langgraph.activity.GAP_S", 100)
    _kept_alive = Activity.of(saver._threads.named("t"))
    for _ in range(2):
        chain(saver, "a").invoke({"log": []}, on())
    sleep, wake = saver._connection.new_timer(100)
    wake()
    saver._connection.run(sleep())
