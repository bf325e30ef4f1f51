"""Two runs on one thread: the second to write is refused, and leaves nothing behind."""

import asyncio
import pickle
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

import dynamo_ray
from dynamo_ray.core.client.lock import LockMachine
from dynamo_ray.langgraph import DynamoRaySaver, ThreadBusyError, ThreadMovedOnError
from tests.langgraph.harness import (
    DURABILITIES,
    Log,
    chain,
    checkpoint_of,
    contents,
    delta_log,
    intercept,
    leftovers,
    new_prefix,
    on,
    stored_keys,
    twin,
)

pytestmark = pytest.mark.extended

PATIENCE_S = 30


def after_first_read(saver, action):
    """Call `action` when the checkpointer has read the thread, and before it returns."""
    actions = [action]

    async def hook(name, args, send):
        result = await send()
        if actions:
            actions.pop()()
        return result

    intercept(saver, hook)
    return saver


def all_stored_bytes(saver):
    found = saver._connection.client.exact.get_many(asyncio.run(stored_keys(saver)))
    return b"".join(one.value for one in found.values())


def ask(state):
    return {"log": [interrupt("pay?")]}


@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.parametrize("earlier", [[], ["earlier"]], ids=["new thread", "old thread"])
def test_second_concurrent_run_on_a_thread_is_refused_and_stores_nothing(
    saver, durability, earlier
):
    graph = chain(saver, "first")
    if earlier:
        graph.update_state(on(), {"log": earlier})
    second = after_first_read(twin(saver), lambda: graph.invoke({"log": []}, on()))
    with pytest.raises(ThreadMovedOnError, match="'t' was continued by another run") as refused:
        chain(second, *["loser" * 2000] * 5).invoke({"log": ["loser"]}, on(), durability=durability)
    assert graph.get_state(on()).values == {"log": [*earlier, "first"]}
    assert b"loser" not in all_stored_bytes(saver)
    assert pickle.loads(pickle.dumps(refused.value)).thread_id == "t"


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_exactly_one_of_several_concurrent_async_runs_on_a_thread_succeeds(kind, client, address):
    async def scenario():
        everyone = asyncio.Barrier(5)

        async def meet(state):
            await everyone.wait()

        async with await dynamo_ray.connect_async(**address) as async_client:
            saver = DynamoRaySaver(
                client if kind == "Client" else async_client, prefix=new_prefix()
            )
            graph = chain(saver, meet)
            runs = [graph.ainvoke({"log": [n]}, on(), durability="exit") for n in range(5)]
            results = await asyncio.gather(*runs, return_exceptions=True)
            (won,) = [one for one in results if not isinstance(one, ThreadMovedOnError)]
            assert (await graph.aget_state(on())).values == won

    asyncio.run(scenario())


def test_run_fails_and_stores_no_more_once_another_run_has_written_to_its_thread(saver):
    def stall(state):
        chain(twin(saver), "b", "c").invoke({"log": []}, on())
        return {"log": ["loser"]}

    with pytest.raises(ThreadMovedOnError):
        chain(saver, "a", stall).invoke({"log": []}, on(), durability="sync")
    assert chain(saver, "a").get_state(on()).values == {"log": ["a", "b", "c"]}
    assert b"loser" not in all_stored_bytes(saver)


def test_run_does_not_bring_back_a_thread_that_was_deleted(saver):
    def delete(state):
        twin(saver).delete_thread("t")
        return {"log": ["x" * 20_000]}

    with pytest.raises(ThreadMovedOnError, match="was deleted or has expired"):
        chain(saver, "y" * 20_000, delete).invoke({"log": []}, on(), durability="sync")
    assert asyncio.run(stored_keys(saver)) == []


@pytest.mark.parametrize("as_node", [None, "__copy__"])
def test_update_state_is_refused_if_another_run_wrote_after_its_read(saver, as_node):
    graph = chain(saver, "a")
    graph.invoke({"log": []}, on())
    late = after_first_read(twin(saver), lambda: graph.invoke({"log": []}, on()))
    with pytest.raises(ThreadMovedOnError):
        chain(late, "a").update_state(on(), {"log": ["loser"]}, as_node)
    assert graph.get_state(on()).values == {"log": ["a", "a"]}


@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.parametrize("thread_id", ["t", uuid.UUID(int=7)], ids=["str", "UUID"])
def test_run_that_loses_a_conflict_stores_nothing_in_the_checkpoints_of_its_subgraph(
    saver, durability, thread_id
):
    def graph_of(saver, word):
        return chain(saver, chain(True, word))

    graph = graph_of(saver, "winner")
    second = after_first_read(twin(saver), lambda: graph.invoke({"log": []}, on(thread_id)))
    with pytest.raises(ThreadMovedOnError):
        graph_of(second, "loser").invoke({"log": []}, on(thread_id), durability=durability)
    assert b"loser" not in all_stored_bytes(saver)
    memory = saver.get_tuple(on(thread_id, checkpoint_ns="n0"))
    assert memory.checkpoint["channel_values"]["log"] == ["winner"]


@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.parametrize("by_id", [False, True], ids=["plain answer", "answer by id"])
@pytest.mark.parametrize("kind", ["node", "subgraph", "delta channel"])
def test_only_one_of_two_concurrent_answers_to_an_interrupt_is_stored(
    saver, kind, by_id, durability
):
    def graph_of(saver):
        node = chain(None, ask) if kind == "subgraph" else ask
        return chain(saver, node, state=delta_log() if kind == "delta channel" else Log)

    graph = graph_of(saver)
    (question,) = graph.invoke({"log": []}, on())["__interrupt__"]

    def answer(graph, word):
        resume = {question.id: word} if by_id else word
        graph.invoke(Command(resume=resume), on(), durability=durability)

    second = after_first_read(twin(saver), lambda: answer(graph, "winner"))
    with pytest.raises(ThreadMovedOnError):
        answer(graph_of(second), "loser")
    assert graph.get_state(on()).values == {"log": ["winner"]}
    assert b"loser" not in all_stored_bytes(saver)


def test_run_resuming_an_interrupt_is_refused_once_another_run_has_taken_over(saver):
    stored, overtaken = threading.Event(), threading.Event()

    def pay(state):
        answer = interrupt("pay?")
        assert answer == "winner" or overtaken.wait(PATIENCE_S)
        return {"log": [answer]}

    async def note_commit(name, args, send):
        result = await send()
        if name == "put":
            stored.set()
        return result

    graph = chain(saver, pay)
    graph.invoke({"log": []}, on())
    intercept(saver, note_commit)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(graph.invoke, Command(resume="loser"), on())
        assert stored.wait(PATIENCE_S)
        try:
            second = chain(twin(saver), pay).invoke(Command(resume="winner"), on())
        finally:
            overtaken.set()
        with pytest.raises(ThreadMovedOnError, match="was continued by another run"):
            first.result()
    assert second == graph.get_state(on()).values == {"log": ["winner"]}
    assert "loser" not in str(asyncio.run(contents(saver)))


@pytest.mark.parametrize("again", [None, Command(resume=("yes", 1))], ids=["None", "same answer"])
def test_next_run_uses_the_resume_value_stored_by_a_run_that_died(saver, again):
    graph = chain(saver, ask)
    graph.invoke({"log": []}, on())
    null_task = str(uuid.UUID(int=0))
    saver.put_writes(saver.get_tuple(on()).config, [("__resume__", ("yes", 1))], null_task)
    assert [*graph.invoke(again, on())["log"][0]] == ["yes", 1]


@pytest.mark.parametrize("durability", DURABILITIES)
def test_each_of_several_interrupts_in_a_graph_node_gets_its_own_resume_value(saver, durability):
    graph = chain(saver, lambda state: {"log": [interrupt(1), interrupt(2), interrupt(3)]})
    for message in ({"log": []}, *(Command(resume=word) for word in "abc")):
        result = graph.invoke(message, on(), durability=durability)
    assert result == {"log": ["a", "b", "c"]}


@pytest.mark.parametrize("memory", [None, True])
@pytest.mark.parametrize("durability", DURABILITIES)
def test_parallel_subgraphs_of_one_run_do_not_conflict(saver, durability, memory):
    builder = StateGraph(Log)
    for name in "abcd":
        builder.add_node(name, chain(memory, name, name)).add_edge(START, name)
    result = builder.compile(checkpointer=saver).invoke({"log": []}, on(), durability=durability)
    assert sorted(result["log"]) == sorted("aabbccdd")
    assert asyncio.run(leftovers(saver)) == []


def test_time_travel_forks_from_an_old_checkpoint(saver):
    graph = chain(saver, "a", chain(True, "sub"), "c")
    graph.invoke({"log": []}, on())
    old = next(state for state in graph.get_state_history(on()) if state.next == ("n1",))
    assert old.config == on(
        checkpoint_ns="", checkpoint_id=old.config["configurable"]["checkpoint_id"]
    )
    stale = graph.get_state(old.config).config
    for word in ("x", "y"):
        fork = graph.update_state(stale, {"log": [word]})
        assert graph.invoke(None, fork)["log"] == ["a", word, "a", word, "sub", "c"]
    assert graph.invoke(None, stale) == graph.get_state(on()).values


def test_graph_node_can_call_put_writes_on_a_checkpoint_returned_by_list(saver):
    """A subgraph that is replayed finds its checkpoint with `list`."""
    saver.put(on(checkpoint_ns="sub"), checkpoint_of(), {}, {})

    def replay(state, config):
        mine = {**config["configurable"], "checkpoint_ns": "sub"}
        (found,) = saver.list({"configurable": mine}, limit=1)
        saver.put_writes({"configurable": mine | found.config["configurable"]}, [("x", 1)], "task")

    chain(saver, replay).invoke({"log": []}, on())
    assert saver.get_tuple(on(checkpoint_ns="sub")).pending_writes == [("task", "x", 1)]


def test_task_results_are_never_stored_before_their_checkpoint(saver):
    """With the default durability, nodes finish while earlier checkpoints are still being put."""
    ran = threading.Event()

    class Failing(DynamoRaySaver):
        def put(self, config, checkpoint, metadata, new_versions):
            if metadata["step"] == 0:
                assert ran.wait(PATIENCE_S)
                raise OSError("the process dies")
            return super().put(config, checkpoint, metadata, new_versions)

    failing = Failing(saver._connection.client, prefix=saver._threads._prefix)
    with pytest.raises(OSError):
        chain(failing, "orphan", lambda state: ran.set()).invoke({"log": []}, on())
    assert len(asyncio.run(contents(saver))) == 1
    assert b"orphan" not in all_stored_bytes(saver)


def test_langgraph_thread_lock_works_in_a_generator_resumed_in_another_contextvars_context(saver):
    def body():
        with saver.turn("t"):
            yield "started"
            yield from chain(saver, "a", chain(None, "b")).stream({"log": []}, on())

    generator = body()
    assert len(list(iter(lambda: Context().run(next, generator, None), None))) == 3


def test_blocking_client_renews_its_conversation_lock_and_can_run_subgraphs_under_it(
    saver, monkeypatch
):
    on_written = LockMachine.on_written

    def renew_soon(lock, version, now):  # test_turns.py has the usual times, in virtual time
        on_written(lock, version, now)
        lock._due_at = min(lock._due_at, now + 0.1)

    monkeypatch.setattr(LockMachine, "on_written", renew_soon)
    exact, key = saver._connection.client.exact, saver._threads.named("t").keys.turn

    async def take_asynchronously():
        async with saver.turn("t"):
            return await graph.ainvoke({"log": []}, on())

    graph = chain(saver, chain(None, "a"))
    with saver.turn("t", ttl_s=3600), ThreadPoolExecutor(1) as outside:
        assert graph.invoke({"log": []}, on()) == {"log": ["a"]}
        assert exact.wait(key, after=exact.get(key).version, timeout_s=PATIENCE_S).found
        with pytest.raises(ThreadBusyError):
            outside.submit(graph.invoke, {"log": []}, on()).result()
    assert asyncio.run(take_asynchronously()) == {"log": ["a", "a", "a"]}
