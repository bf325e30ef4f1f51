"""Answers to interrupts: a lone caller is never refused, and two callers' answers never mix."""

import asyncio
import os
import uuid
from collections import defaultdict
from contextvars import Context

import pytest
from langgraph.graph import START, StateGraph
from langgraph.runtime import RunControl
from langgraph.types import Command, interrupt

from dynamo_ray import BadRequestError
from dynamo_ray.langgraph import ThreadBusyError, ThreadMovedOnError
from tests.langgraph.harness import DURABILITIES, Log, chain, leftovers, on, twin

NULL_TASK = str(uuid.UUID(int=0))


async def ask(state):
    return {"log": [interrupt("pay?")]}


async def ask_twice(state):
    return {"log": [interrupt("pay?"), interrupt("delete the account?")]}


def logs(text):
    async def node(state):
        return {"log": [text]}

    return node


async def answered_by_another_run(saver, graph, message=None):
    """Interrupt the graph, and store an answer as a run would. Return the interrupt's id."""
    (question,) = (await graph.ainvoke(message or {"log": []}, on()))["__interrupt__"]
    config = (await saver.aget_tuple(on())).config
    await saver.aput_writes(config, [("__resume__", "A")], NULL_TASK)
    return question.id


@pytest.mark.parametrize("second", ["A", "B"], ids=["same answer", "other answer"])
@pytest.mark.parametrize("is_nested", [False, True], ids=["node", "subgraph"])
@pytest.mark.parametrize("is_addressed", [False, True], ids=["latest", "by checkpoint id"])
def test_answering_an_interrupt_twice_fails_instead_of_answering_the_next_interrupt(
    in_virtual_time, second, is_nested, is_addressed
):
    async def scenario(saver):
        graph = chain(saver, chain(None, ask_twice) if is_nested else ask_twice)
        question = await answered_by_another_run(saver, graph)
        config = (await graph.aget_state(on())).config if is_addressed else on()
        with pytest.raises(ThreadMovedOnError, match="already has another answer"):
            await graph.ainvoke(Command(resume={question: second}), config)
        (question,) = (await graph.ainvoke(None, on()))["__interrupt__"]
        assert question.value == "delete the account?"
        assert await graph.ainvoke(Command(resume="no"), on()) == {"log": ["A", "no"]}

    in_virtual_time(scenario)


def test_graph_run_that_checkpoints_only_on_exit_ignores_another_runs_resume_value(
    in_virtual_time,
):
    async def scenario(saver):
        graph = chain(saver, ask_twice)
        question = await answered_by_another_run(saver, graph)
        result = await graph.ainvoke(Command(resume={question: "B"}), on(), durability="exit")
        assert result["__interrupt__"][0].value == "delete the account?"
        assert "__interrupt__" in await graph.ainvoke(None, on()), "A's answer is outdated"
        latest = (await graph.aget_state(on())).config
        assert "__interrupt__" in await graph.ainvoke(Command(resume={"0" * 32: "x"}), latest)
        assert await graph.ainvoke(Command(resume="no"), on()) == {"log": ["B", "no"]}

    in_virtual_time(scenario)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["finished", "replaced by id"])
def test_resumed_graph_uses_the_stored_answer_to_an_interrupt_unless_given_a_new_one(
    in_virtual_time, is_replaced
):
    async def scenario(saver):
        graph = chain(saver, ask_twice)
        await graph.ainvoke({"log": []}, on())
        question = await answered_by_another_run(saver, graph, Command(resume="yes"))
        message = Command(resume={question: "B"}) if is_replaced else None
        assert await graph.ainvoke(message, on()) == {"log": ["yes", "B" if is_replaced else "A"]}

    in_virtual_time(scenario)


@pytest.mark.parametrize("pid", [os.getpid(), 0], ids=["same process", "other process"])
@pytest.mark.parametrize("later_s", [0, 10])
def test_second_resume_value_is_refused_while_the_resumed_graph_node_is_still_running(
    in_virtual_time, monkeypatch, pid, later_s
):
    async def scenario(saver):
        has_paid, may_end = asyncio.Event(), asyncio.Event()

        async def pay(state):
            answer = interrupt("pay?")
            result = await chain(None, logs("paid")).ainvoke({"log": [answer]})
            has_paid.set()
            if answer == "A":
                await may_end.wait()
            else:
                await asyncio.sleep(1)
            return result

        graph = chain(saver, pay)
        await graph.ainvoke({"log": []}, on())
        first = asyncio.create_task(graph.ainvoke(Command(resume="A"), on(), durability="sync"))
        await has_paid.wait()
        await asyncio.sleep(later_s)
        monkeypatch.setattr(os, "getpid", lambda: pid)
        with pytest.raises(ThreadMovedOnError, match="already has another answer"):
            await graph.ainvoke(Command(resume="B"), on())
        may_end.set()
        assert await first == {"log": ["A", "paid"]}
        await asyncio.sleep(4)
        assert await leftovers(saver) == []

    in_virtual_time(scenario)


@pytest.mark.parametrize("durability", DURABILITIES)
def test_run_that_has_stopped_at_a_subgraphs_breakpoint_can_be_continued(
    in_virtual_time, durability
):
    async def scenario(saver):
        inner = chain(None, ask, logs("after")).builder.compile(interrupt_before=["n1"])
        graph = chain(saver, inner)
        for message in ({"log": []}, Command(resume="yes"), None):
            result = await graph.ainvoke(message, on(), durability=durability)
        assert result == {"log": ["yes", "after"]}

    in_virtual_time(scenario)


async def leave_at_the_interrupt(graph, durability):
    stream = graph.astream({"log": []}, on(), durability=durability)
    while "__interrupt__" not in await anext(stream):
        pass
    return stream


@pytest.mark.parametrize("durability", ["sync", "async"])
def test_interrupted_graph_can_be_resumed_before_its_output_stream_is_closed(
    in_virtual_time, durability
):
    async def scenario(saver):
        graph = chain(saver, logs("a"), ask, logs("z"))
        stream = await leave_at_the_interrupt(graph, durability)
        assert await graph.ainvoke(Command(resume="yes"), on()) == {"log": ["a", "yes", "z"]}
        await stream.aclose()

    in_virtual_time(scenario)


@pytest.mark.parametrize("durability", ["sync", "async"])
def test_conversation_lock_is_released_only_after_an_abandoned_graph_run_has_saved_its_state(
    in_virtual_time, durability
):
    async def scenario(saver):
        graph = chain(saver, logs("a"), ask)
        async with saver.turn("t"):
            stream = await leave_at_the_interrupt(graph, durability)
        state = await chain(twin(saver), logs("a"), ask).aget_state(on())
        assert state.values == {"log": ["a"]} and len(state.interrupts) == 1
        await stream.aclose()

    in_virtual_time(scenario)


def test_run_rejected_as_busy_does_not_stop_the_lock_holder_from_saving_its_checkpoints(
    in_virtual_time,
):
    async def scenario(saver):
        async def meet_an_outsider(state):
            outsider = chain(saver, logs("x")).ainvoke({"log": []}, on())
            with pytest.raises(ThreadBusyError):
                await asyncio.create_task(outsider, context=Context())

        nodes = meet_an_outsider, logs("a"), logs("b"), ask
        async with saver.turn("t"):
            stream = await leave_at_the_interrupt(chain(saver, *nodes), "async")
        state = await chain(twin(saver), *nodes).aget_state(on())
        assert state.values == {"log": ["a", "b"]} and len(state.interrupts) == 1
        await stream.aclose()

    in_virtual_time(scenario)


def test_subgraph_state_does_not_leak_between_graph_runs_that_share_a_runcontrol_object(
    in_virtual_time,
):
    async def scenario(saver):
        entered, allowed = defaultdict(asyncio.Event), defaultdict(asyncio.Event)

        async def remember(state, config):
            return {"log": ["sub by " + config["configurable"]["who"]]}

        async def call(state, config):
            entered[config["configurable"]["who"]].set()
            await allowed[config["configurable"]["who"]].wait()
            return await memory.ainvoke({"log": []})

        memory = StateGraph(Log).add_node(remember).add_edge(START, "remember")
        memory, graph, control, runs = memory.compile(True), chain(saver, call), RunControl(), {}
        for who in "AB":
            run = graph.ainvoke({"log": []}, on(who=who), durability="sync", control=control)
            runs[who] = asyncio.create_task(run)
            await entered[who].wait()
        allowed["A"].set()
        with pytest.raises(ThreadMovedOnError):
            await runs["A"]
        allowed["B"].set()
        assert await runs["B"] == {"log": ["sub by B"]}

    in_virtual_time(scenario)


def test_concurrent_graph_runs_on_one_thread_conflict_even_if_they_share_a_runcontrol_object(
    in_virtual_time,
):
    async def scenario(saver):
        async def wait(state):
            await asyncio.sleep(2)

        async def intrude(state):
            await chain(saver, logs("helper")).ainvoke({"log": []}, on())

        control = RunControl()
        first = asyncio.create_task(chain(saver, wait).ainvoke({"log": []}, on(), control=control))
        await asyncio.sleep(1)
        await chain(saver, intrude).ainvoke({"log": []}, on("other"), control=control)
        with pytest.raises(ThreadMovedOnError):
            await first

    in_virtual_time(scenario)


def test_conversation_lock_still_excludes_other_runs_after_the_checkpoint_ttl_has_passed(
    in_virtual_time,
):
    async def scenario(saver):
        async def outsider():
            await asyncio.sleep(3)
            await chain(saver, logs("a")).ainvoke({"log": []}, on())

        outside = asyncio.create_task(outsider())
        async with saver.turn("t"):
            with pytest.raises(ThreadBusyError):
                await outside

    in_virtual_time(scenario, ttl_s=1)


def test_conversation_lock_raises_a_clear_error_if_nested_or_given_a_dict_instead_of_an_id(
    in_virtual_time,
):
    async def scenario(saver):
        with pytest.raises(BadRequestError, match="pass the config's thread_id"):
            saver.turn(on())
        async with saver.turn("t"):
            with pytest.raises(ThreadBusyError, match="enclosing turn"):
                await saver.turn("t").__aenter__()

    in_virtual_time(scenario)
