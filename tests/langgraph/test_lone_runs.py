"""A program with one run at a time gets the same results as with `InMemorySaver`."""

import asyncio
import contextlib
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from typing import TypedDict

import anyio
import pytest
from langchain_core.callbacks import AsyncCallbackManager
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_stream_writer
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

import dynamo_ray
from dynamo_ray.langgraph import ThreadMovedOnError
from dynamo_ray.langgraph.activity import Activity
from tests.langgraph.conftest import in_a_thread
from tests.langgraph.harness import (
    DURABILITIES,
    Log,
    chain,
    checkpoint_of,
    intercept,
    on,
    twin,
)


@pytest.fixture
def client(tmp_path):
    """A cluster for one test. A shared one would break when other tests switch to virtual time."""
    with in_a_thread(tmp_path) as address, dynamo_ray.connect(**address) as connected:
        yield connected


@pytest.fixture
def compare(in_virtual_time):
    def perform(program):
        async def scenario(saver):
            assert await program(saver) == await program(InMemorySaver())

        in_virtual_time(scenario)

    return perform


def says(text, pause_s=0):
    async def node(state):
        get_stream_writer()(text)
        await asyncio.sleep(pause_s)
        return {"log": [text]}

    return node


def slow(saver):
    """Let writes take time, so that a graph runs ahead of them."""

    async def hook(name, args, send):
        await asyncio.sleep(0.02 if name == "put" else 0)
        return await send()

    if not isinstance(saver, InMemorySaver):
        intercept(saver, hook)
    return saver


# ---- cancelled runs


async def cancel_through_anyio(stream, word):
    with anyio.CancelScope() as scope:  # as Starlette does when its client has left
        async with contextlib.aclosing(stream):
            async for chunk in stream:
                if chunk == word:
                    scope.cancel()


async def cancel_twice(stream, word):
    async def consume():
        async for chunk in stream:
            if chunk == word:
                consumer.cancel()
                asyncio.get_running_loop().call_later(0.001, consumer.cancel)

    consumer = asyncio.create_task(consume())
    await asyncio.wait([consumer])


async def run_again(graph, saver):
    return await graph.ainvoke({"log": ["second"]}, on())


async def update(graph, saver):
    await graph.aupdate_state(on(), {"log": ["stopped"]}, as_node="n0")


async def read(graph, saver):
    return (await graph.aget_state(on())).values


async def delete(graph, saver):
    await saver.adelete_thread("t")


async def run_in_a_turn(graph, saver):
    async with saver.turn("t") if hasattr(saver, "turn") else contextlib.nullcontext():
        return await run_again(graph, saver)


@pytest.mark.extended
@pytest.mark.parametrize("then", [run_again, update, read, delete, run_in_a_turn])
@pytest.mark.parametrize("cancel", [cancel_through_anyio, cancel_twice])
def test_next_use_of_a_thread_waits_for_the_pending_writes_of_a_cancelled_run(
    compare, cancel, then
):
    async def program(saver):
        graph = chain(slow(saver), says("a"), chain(None, says("b")), says("c"), says("last", 1))
        await cancel(graph.astream({"log": []}, on(), stream_mode="custom"), "last")
        result = await then(graph, saver)
        await asyncio.sleep(0.5)
        return result, (await graph.aget_state(on())).values

    compare(program)


def test_read_waits_until_a_cancelled_run_has_finished_all_its_pending_writes(
    in_virtual_time, monkeypatch
):
    monkeypatch.setattr("dynamo_ray.langgraph.activity.GAP_S", 0.2)

    async def scenario(saver):
        async def put_later(*args, put=saver.aput):
            await asyncio.sleep(0.1)
            return await put(*args)

        saver.aput = put_later
        graph = chain(saver, says("a"), says("b", 0.15), says("last", 1))
        await cancel_twice(graph.astream({"log": []}, on(), stream_mode="custom"), "last")
        assert await read(graph, saver) == {"log": ["a", "b"]}

    in_virtual_time(scenario, prefix="between")


def test_repeated_failed_runs_of_one_conversation_do_not_accumulate_in_memory(in_virtual_time):
    async def fail(state):
        raise KeyError

    async def scenario(saver):
        graph, activity = chain(saver, fail), Activity.of(saver._threads.named("t"))
        for number in range(8):
            if number == 7:
                gc.collect()
            with pytest.raises(KeyError):
                await graph.ainvoke({"log": []}, on())
        assert len(activity._graphs) <= 2

    in_virtual_time(scenario, prefix="failing")


@pytest.mark.extended
def test_thread_lock_is_released_when_its_with_block_is_cancelled(in_virtual_time):
    async def scenario(saver):
        graph = chain(slow(saver), says("a"), says("last", 1))
        for delay_ms in range(0, 130, 10):  # while it is taken, held and given back
            with anyio.move_on_after(delay_ms / 1000):
                async with saver.turn("t"):
                    await graph.ainvoke({"log": []}, on())
            async with saver.turn("t"):
                await chain(saver, says("next")).ainvoke({"log": []}, on())

    in_virtual_time(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("durability", DURABILITIES)
def test_run_cancelled_at_any_moment_causes_no_conflict_for_the_next_run(
    in_virtual_time, durability
):
    async def scenario(saver):
        graph = chain(slow(saver), says("a", 0.01), chain(True, says("b", 0.01)), says("c", 0.01))
        for delay_ms in range(0, 200, 23):
            with anyio.move_on_after(delay_ms / 1000):
                await graph.ainvoke({"log": []}, on(delay_ms), durability=durability)
            with anyio.move_on_after(0.01):
                await graph.aupdate_state(on(delay_ms), {"log": ["stopped"]}, as_node="n0")
            result = await graph.ainvoke({"log": []}, on(delay_ms), durability=durability)
            assert result == (await graph.aget_state(on(delay_ms))).values

    in_virtual_time(scenario)


def test_graph_node_that_is_slow_to_cancel_causes_no_conflict_for_the_next_run(compare):
    async def stubborn(state):
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.shield(asyncio.sleep(0.3))

    async def program(saver):
        builder = StateGraph(Log).add_node("a", stubborn).add_node("b", stubborn)
        first = builder.add_edge(START, "a").add_edge(START, "b").compile(checkpointer=saver)
        running = asyncio.create_task(first.ainvoke({"log": []}, on()))
        await asyncio.sleep(0.1)
        running.cancel()
        return await chain(saver, says("x", 1)).ainvoke({"log": []}, on(), durability="exit")

    compare(program)


def test_get_state_does_not_wait_for_a_running_graph_to_finish(in_virtual_time):
    async def scenario(saver):
        graph = chain(slow(saver), *[says("a")] * 30)
        running = asyncio.create_task(graph.ainvoke({"log": []}, on(), durability="sync"))
        await asyncio.sleep(0.1)
        assert 0 < len((await graph.aget_state(on())).values["log"]) < 10
        await running

    in_virtual_time(scenario)


@pytest.mark.extended
def test_cancelled_stream_does_not_block_the_next_run_on_another_checkpointer(saver):
    async def scenario():
        first = chain(saver, says("a"), says("b"), says("last", 60))
        await cancel_through_anyio(first.astream({"log": []}, on(), stream_mode="custom"), "last")
        return await chain(twin(saver), says("next")).ainvoke({"log": []}, on())

    assert asyncio.run(scenario()) == {"log": ["a", "b", "next"]}


# ---- cancelled answers


async def pay(state):
    answer = interrupt("pay?")
    await asyncio.sleep(60 if answer == "approve" else 0)
    return {"log": [answer]}


async def pay_with_a_subgraph(state):
    answer = interrupt("pay?")
    await chain(None, says("noted")).ainvoke({"log": []})
    await asyncio.sleep(60 if answer == "approve" else 0)
    return {"log": [answer]}


def functional(saver):
    @task
    async def note():
        return "noted"

    @entrypoint(checkpointer=saver)
    async def flow(state):
        answer = interrupt("pay?")
        noted = await note()
        await asyncio.sleep(60 if answer == "approve" else 0)
        return [noted, answer]

    return flow


ASKING = {
    "node": lambda saver: chain(saver, pay),
    "subgraph": lambda saver: chain(saver, chain(None, pay)),
    "node with stored steps": lambda saver: chain(saver, pay_with_a_subgraph),
    "functional API": functional,
}


@pytest.mark.extended
@pytest.mark.parametrize("by_id", [False, True], ids=["plain answer", "answer by id"])
@pytest.mark.parametrize("in_task", [False, True], ids=["timeout", "wait_for"])
@pytest.mark.parametrize("kind", ASKING)
def test_interrupt_can_be_answered_again_after_the_resuming_run_was_cancelled(
    compare, kind, in_task, by_id
):
    async def program(saver):
        graph = ASKING[kind](saver)
        (question,) = (await graph.ainvoke({"log": []}, on()))["__interrupt__"]
        approval = graph.ainvoke(Command(resume="approve"), on())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1):
                await (asyncio.create_task(approval) if in_task else approval)
        rejection = Command(resume={question.id: "reject"} if by_id else "reject")
        return await asyncio.create_task(graph.ainvoke(rejection, on()))

    compare(program)


@pytest.mark.extended
@pytest.mark.parametrize("by_id", [False, True], ids=["plain answer", "answer by id"])
@pytest.mark.parametrize("kind", ASKING)
def test_paused_graph_can_be_resumed_after_another_process_gave_up_resuming_it(
    compare, kind, by_id, monkeypatch
):
    async def program(saver):
        graph = ASKING[kind](saver)
        (question,) = (await graph.ainvoke({"log": []}, on()))["__interrupt__"]
        with monkeypatch.context() as patch, pytest.raises(TimeoutError) as _kept_alive:
            patch.setattr("os.getpid", lambda: 0)
            await asyncio.wait_for(graph.ainvoke(Command(resume="approve"), on()), 2.5)
        rejection = Command(resume={question.id: "reject"} if by_id else "reject")
        return await graph.ainvoke(rejection, on())

    compare(program)


@pytest.mark.parametrize("callbacks", [list, lambda: AsyncCallbackManager([])])
def test_graph_can_be_resumed_again_after_asyncio_timeout_cancelled_the_first_resume(
    compare, callbacks
):
    async def program(saver):
        async def session():
            with pytest.raises(TimeoutError) as _kept_alive:
                async with asyncio.timeout(1):
                    config = on() | {"callbacks": callbacks()}
                    await graph.ainvoke(Command(resume="approve"), config)
            await asyncio.sleep(2)

        graph = chain(saver, pay_with_a_subgraph)
        await graph.ainvoke({"log": []}, on())
        other = asyncio.create_task(session())
        await asyncio.sleep(2)
        return await graph.ainvoke(Command(resume="reject"), on()), await other

    compare(program)


@pytest.mark.extended
def test_paused_graph_can_be_resumed_again_after_ctrl_c_aborted_the_first_attempt(saver):
    def pay(state):
        answer = interrupt("pay?")
        chain(None, "noted").invoke({"log": []})
        if answer == "approve":
            raise KeyboardInterrupt
        return {"log": [answer]}

    graph = chain(saver, pay)
    graph.invoke({"log": []}, on())
    with pytest.raises(KeyboardInterrupt) as _kept_alive:
        graph.invoke(Command(resume="approve"), on())
    assert graph.invoke(Command(resume="reject"), on()) == {"log": ["reject"]}


# ---- nodes that use their own thread


async def call_a_helper(saver):
    return await chain(saver, says("helper")).ainvoke({"log": []}, on())


async def call_a_helper_in_a_namespace(saver):
    return await chain(saver, says("helper")).ainvoke({"log": []}, on(checkpoint_ns="helper"))


async def call_a_helper_through_another_thread(saver):
    async def call(state):
        return await call_a_helper(saver)

    return await chain(saver, call).ainvoke({"log": []}, on("other"))


async def update_the_state(saver):
    await chain(saver, says("")).aupdate_state(on(), {"log": ["updated"]}, as_node="n0")
    return {"log": []}


async def rate_the_first_checkpoint(saver):
    *_, first = [one async for one in saver.alist(on(checkpoint_ns=""))]
    await saver.aput(on(checkpoint_ns=""), first.checkpoint, {**first.metadata, "rating": 5}, {})
    await saver.aput_writes(first.config, [("note", 1)], "task")
    return {"log": [("task", "note", 1) in (await saver.aget_tuple(first.config)).pending_writes]}


@pytest.mark.extended
@pytest.mark.parametrize("place", ["graph", "subgraph", "subgraph without checkpoints"])
@pytest.mark.parametrize(
    "action",
    [
        call_a_helper,
        call_a_helper_in_a_namespace,
        call_a_helper_through_another_thread,
        update_the_state,
        rate_the_first_checkpoint,
    ],
)
def test_checkpoint_writes_inside_a_node_do_not_conflict_with_the_outer_run(compare, action, place):
    async def program(saver):
        async def node(state):
            return await action(saver)

        inner = {"graph": node, "subgraph": chain(None, node)}.get(place) or chain(False, node)
        graph = chain(saver, says("a"), inner, says("z"))
        results = [
            await graph.ainvoke({"log": []}, on(), durability=one) for one in ("async", "exit")
        ]
        return results, (await graph.aget_state(on())).values

    compare(program)


@pytest.mark.parametrize("callbacks", [list, lambda: AsyncCallbackManager([])])
def test_parallel_nodes_may_each_invoke_another_graph_on_the_same_thread(compare, callbacks):
    async def program(saver):
        async def node(state):
            await asyncio.gather(call_a_helper(saver), call_a_helper(saver))
            return {"log": ["asked"]}

        builder = StateGraph(Log).add_node("a", node).add_node("b", node)
        graph = builder.add_edge(START, "a").add_edge(START, "b").compile(saver)
        await graph.ainvoke({"log": []}, on() | {"callbacks": callbacks()})
        return (await graph.aget_state(on())).values

    compare(program)


@pytest.mark.extended
def test_nested_graph_in_a_thread_pool_conflicts_with_its_parent_unless_context_is_copied(saver):
    def run(context):
        def node(state):
            with ThreadPoolExecutor(1) as pool:
                pool.submit(context().run, chain(saver, "helper").invoke, state, on()).result()
            return {"log": ["outer"]}

        return chain(saver, node).invoke({"log": []}, on(), durability="sync")

    assert run(copy_context) == {"log": ["outer"]}
    with pytest.raises(ThreadMovedOnError, match="copy_context"):
        run(Context)


def test_langgraph_task_may_invoke_a_graph_after_the_node_that_started_it_returned(compare):
    async def program(saver):
        @task
        async def ask():
            await asyncio.sleep(1)
            return await call_a_helper(saver)

        async def node(state):
            await call_a_helper(saver)
            ask()
            await asyncio.sleep(0.5)

        builder = StateGraph(Log).add_node(node).add_node("slow", says("slow", 2))
        graph = builder.add_edge(START, "node").add_edge(START, "slow").compile(saver)
        return await graph.ainvoke({"log": []}, on())

    compare(program)


@pytest.mark.extended
def test_nested_invoke_works_if_each_stream_step_runs_in_a_new_contextvars_context(saver):
    def node(state):
        return chain(saver, "helper").invoke({"log": []}, on())

    stream = chain(saver, "a", node, node).stream({"log": []}, on(), durability="sync")
    assert len(list(iter(lambda: Context().run(next, stream, None), None))) == 3


@pytest.mark.extended
def test_synchronous_task_may_invoke_a_nested_graph_with_the_thread_id_of_the_outer_run(saver):
    def program(saver):
        @task
        def ask():
            return chain(saver, "helper").invoke({"log": []}, on())["log"]

        flow = entrypoint(checkpointer=saver)(lambda state: ask().result())
        return [flow.invoke({}, on(), durability="sync") for _ in range(2)]

    assert program(saver) == program(InMemorySaver())


@pytest.mark.parametrize("durability", ["async", "exit"])
def test_background_graph_that_outlives_the_node_that_invoked_it_is_a_separate_run(
    in_virtual_time, durability
):
    async def scenario(saver):
        async def later(pause_s, helper):
            await asyncio.sleep(pause_s)
            return await helper.ainvoke({"log": []}, on())

        async def start(state):
            tasks.append(asyncio.create_task(later(0, chain(saver, says("beside", 1)))))
            tasks.append(asyncio.create_task(later(3, chain(saver, says("after")))))
            await asyncio.sleep(0.5)

        tasks = []
        await chain(saver, start, says("z", 1)).ainvoke({"log": []}, on(), durability=durability)
        with pytest.raises(ThreadMovedOnError, match="wait for it within the node"):
            await tasks[0]
        await chain(twin(saver), says("between")).ainvoke({"log": []}, on())
        assert await tasks[1] == {"log": ["z", "between", "after"]}

    in_virtual_time(scenario)


def test_late_put_from_a_background_task_does_not_overwrite_later_checkpoints(in_virtual_time):
    async def scenario(saver):
        async def update_slowly():
            old = await saver.aget_tuple(on())
            await asyncio.sleep(2)
            await saver.aput(old.config, checkpoint_of(log=["late"]), {}, {"log": 1})

        async def start(state):
            tasks.append(asyncio.create_task(update_slowly()))
            await asyncio.sleep(1)

        tasks = []
        await chain(saver, start, says("z")).ainvoke({"log": []}, on(), durability="sync")
        with pytest.raises(ThreadMovedOnError):
            await tasks[0]

    in_virtual_time(scenario)


# ---- direct callers


async def add_a_note(saver, old):
    await saver.aput_writes(old.config, [("note", 1)], "task")


async def rate(saver, old):
    await saver.aput(old.config, old.checkpoint, {**old.metadata, "rating": 5}, {})


async def fork(saver, old):
    await saver.aput(old.config, checkpoint_of("9" * 32, log=["fork"]), {}, {"log": "9" * 32})


@pytest.mark.parametrize(("write", "is_old"), [(add_a_note, False), (rate, False), (fork, True)])
def test_annotating_or_forking_a_checkpoint_succeeds_after_another_run_added_newer_ones(
    compare, write, is_old
):
    async def program(saver):
        other = chain(saver if isinstance(saver, InMemorySaver) else twin(saver), says("a"))
        await other.ainvoke({"log": []}, on())
        config = (await other.aget_state(on())).parent_config if is_old else on()
        old = await saver.aget_tuple(config)
        await asyncio.create_task(other.ainvoke({"log": []}, on()), context=Context())
        await write(saver, old)
        found = await saver.aget_tuple(old.config)
        notes = [value for _, channel, value in found.pending_writes if channel == "note"]
        return notes, found.metadata, (await saver.aget(on()))["channel_values"]

    compare(program)


@pytest.mark.parametrize(
    ("between", "allowed", "refused"),
    [(fork, add_a_note, fork), (fork, rate, fork), (rate, None, rate)],
)
def test_put_outside_a_graph_run_is_refused_if_it_would_supersede_a_concurrent_checkpoint(
    in_virtual_time, between, allowed, refused
):
    async def scenario(saver):
        await chain(saver, says("a")).ainvoke({"log": []}, on())
        old = await saver.aget_tuple(on())
        await between(twin(saver), old)
        if allowed:
            await allowed(saver, old)
        with pytest.raises(ThreadMovedOnError):
            await refused(saver, old)

    in_virtual_time(scenario)


@pytest.mark.parametrize("between", [run_again, update, delete])
def test_checkpointer_accepts_writes_to_an_old_checkpoint_after_the_thread_has_changed(
    compare, between
):
    async def program(saver):
        graph = chain(saver, says("a"))
        await graph.ainvoke({"log": []}, on())
        old = await saver.aget_tuple(on())
        await asyncio.create_task(between(graph, saver))
        await saver.aput_writes(old.config, [("note", 1)], "task")
        await saver.aput(old.config, checkpoint_of("9" * 32, log=["fork"]), {}, {"log": "9" * 32})
        return (await saver.aget(on()))["channel_values"]

    compare(program)


@pytest.mark.extended
def test_configs_of_state_snapshots_hold_only_plain_strings(saver):
    graph = chain(saver, "a")
    graph.invoke({"log": []}, on())
    state = graph.get_state(on())
    for config in (state.config, state.parent_config, saver.get_tuple(on()).config):
        assert {type(value) for value in config["configurable"].values()} == {str}


@pytest.mark.extended
def test_only_one_of_two_concurrent_state_updates_of_a_new_thread_succeeds(saver, monkeypatch):
    # One update may wait for the write of the other, which is held until both are writing.
    monkeypatch.setattr("dynamo_ray.langgraph.activity.PATIENCE_S", 0.1)
    both, outcomes = threading.Barrier(2), []

    async def meet(name, args, send):
        if name == "put" and not outcomes:
            both.wait(30)
        return await send()

    def update(word):
        try:
            chain(saver, "a").update_state(on(), {"log": [word]})
            outcomes.append(word)
        except ThreadMovedOnError:
            outcomes.append(None)

    intercept(saver, meet)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda word: Context().run(update, word), "xy"))
    assert chain(saver, "a").get_state(on()).values["log"] == [one for one in outcomes if one]


# ---- values


@pytest.mark.parametrize("size", [100, 9000])
def test_later_mutation_of_a_value_does_not_change_its_checkpoint(compare, size):
    class Notes(TypedDict):
        notes: list
        step: int

    async def count(state):
        return {"step": 1}

    async def append(state):
        state["notes"].append("new")
        return {"step": 2}

    async def program(saver):
        first = chain(saver, count, append, state=Notes)
        await first.ainvoke({"notes": ["x" * size]}, on(), durability="sync")
        await chain(saver, append, state=Notes).ainvoke({"step": 0}, on(), durability="exit")
        return (await first.aget_state(on())).values

    compare(program)


def test_unusual_values_and_metadata_round_trip_as_with_the_in_memory_saver(compare):
    odd = [b"\0\xff", "", "\0", {1: 2, None: 3}, (1, [2]), {"a.b": {"": -0.0}}, 2**63, {1}, None]

    async def program(saver):
        found = []
        for number, value in enumerate([*odd, float("nan"), "x" * 20_000]):
            config = on("a\0.b", checkpoint_ns="|:/" * number)
            checkpoint = checkpoint_of(**{"": value}) | {"id": "\0/ü"}
            config = await saver.aput(config, checkpoint, {"a.b": value}, {"": 1})
            await saver.aput_writes(config, [("\0", value)], "", "")
            one = await saver.aget_tuple(config)
            listed = [one.config async for one in saver.alist(None, filter={"a.b": value})]
            found.append(repr((one.checkpoint["channel_values"], *one[2:], listed)))
        return found

    compare(program)


@pytest.mark.extended
def test_metadata_accepts_the_same_values_as_the_sql_checkpointers(saver):
    saver.put(on(), checkpoint_of(), metadata := {"id": 2**70, "cut": "\ud83d"}, {})
    assert [one.metadata for one in saver.list(on(), filter={"id": 2**70})] == [metadata]


@pytest.mark.extended
@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.parametrize("end", ["fails", "returns beside a question", "times out", "AnyIO"])
def test_graphs_invoked_by_a_background_task_after_its_parent_run_ended_are_separate_runs(
    in_virtual_time, end, durability
):
    async def scenario(saver):
        go, workers = asyncio.Event(), []

        async def run(text):
            return await chain(saver, says(text, 1)).ainvoke({"log": []}, on())

        async def worker():
            await go.wait()
            both = await asyncio.gather(run("a"), run("b"), return_exceptions=True)
            await asyncio.create_task(run("elsewhere"), context=Context())
            return both, await run("alone")

        async def start(state):
            workers.append(asyncio.create_task(worker()))
            if end == "fails":
                raise ValueError
            await asyncio.sleep(0 if end == "returns beside a question" else 60)

        builder = StateGraph(Log).add_node(start).add_edge(START, "start")
        if end == "returns beside a question":
            builder.add_node("ask", ask).add_edge(START, "ask")
        with contextlib.suppress(ValueError, TimeoutError):
            with anyio.move_on_after(1 if end == "AnyIO" else None):
                async with asyncio.timeout(2):
                    await builder.compile(saver).ainvoke({"log": []}, on(), durability=durability)
        go.set()
        both, last = await workers[0]
        (winner,) = [one for one in both if not isinstance(one, ThreadMovedOnError)]
        assert last == {"log": [*winner["log"], "elsewhere", "alone"]}

    async def ask(state):
        interrupt("?")

    in_virtual_time(scenario)
