"""Checkpoints share the unchanged parts of a long list, and each still reads as it was written."""

import asyncio
import os
from collections import Counter
from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import MessagesState

from dynamo_ray.core.messages.read_replies import MAX_VALUE_BYTES
from dynamo_ray.langgraph import ThreadMovedOnError
from dynamo_ray.langgraph.threads import heads, history, paging, records, splitting
from tests.langgraph.harness import (
    chain,
    checkpoint_of,
    contents,
    leftovers,
    on,
    record_requests,
    step,
    stored_keys,
    twin,
    written_keys,
)

LOG = [f"{number:04}" * 250 for number in range(100)]


async def grow(saver, counts=range(9, 20)):
    return [await step(saver, log=LOG[:count]) for count in counts]


async def logs_of(saver, thread_id="t"):
    return [values["log"] for values, _ in reversed(await contents(saver, thread_id))]


async def stored(saver, kind=b""):
    """Return the values of the keys whose names contain `kind`."""
    found = await saver._connection.get_many(await stored_keys(saver))
    return [one.value for key, one in found.items() if kind in key]


async def stored_heads(saver):
    return [heads.decode_head(value)[0] for value in await stored(saver, b"/head/")]


async def head_formats(saver):
    """Return the formats that the heads have without compression."""
    bare = [head._replace(entries=()) for head in await stored_heads(saver)]
    return [records.unpack(heads.encode_head(head, heads.PackedEntries()))[0] for head in bare]


def child_of(parent, **values):
    """Return the arguments of `put` for a child of the checkpoint tuple `parent`."""
    checkpoint = checkpoint_of(os.urandom(4).hex(), **values)
    return parent.config, checkpoint, {}, checkpoint["channel_versions"]


@pytest.mark.extended
def test_list_that_grows_at_every_graph_step_is_cheap_to_store_and_to_read(in_virtual_time):
    async def node(state):
        return {"log": [LOG[len(state["log"])]]}

    async def scenario(saver):
        requests = record_requests(saver)
        graph = chain(saver, *[node] * 60)
        await graph.ainvoke({"log": []}, on(), durability="sync")
        counts = Counter(name for name, _ in requests)
        assert written_keys(requests).count(b"langgraph/head/t") == 63
        assert counts["put"] + counts["put_many"] <= 63 + 20
        requests.clear()
        assert (await saver.aget(on()))["channel_values"]["log"] == LOG[:60]
        assert [name for name, _ in requests] == ["get", "get_many"]
        assert sum(map(len, await stored(saver, b"/value/"))) < 250_000  # 1.8 MB if stored whole

    in_virtual_time(scenario)


def test_earlier_chat_messages_are_not_stored_again_by_each_invocation(in_virtual_time):
    async def answer(state):
        return {"messages": [("ai", "yes")]}

    async def scenario(saver):
        graph = chain(saver, answer, state=MessagesState)
        for message in (LOG[:70], *LOG[70:76]):
            result = await graph.ainvoke({"messages": message}, on())
        assert (await graph.aget_state(on())).values == result
        # The input, its write, the whole list, and its first part.
        assert sum(LOG[1].encode() in value for value in await stored(saver)) == 4

    in_virtual_time(scenario)


def edited(log, rng):
    at, new = rng.randrange(len(log)), rng.randbytes(rng.choice([10, 300, 3000])).hex()
    edits = [
        [*log[:at], log[at][::-1], *log[at + 1 :]],  # of the same size
        [*log[:at], new, *log[at:]],
        [*log[:-1], new],
        log[: max(at, 7)],
    ]
    return rng.choice(edits) if rng.random() < 0.4 else [*log, new]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_stored_lists_stay_correct_when_checkpoints_are_forked_or_deleted(in_virtual_time, seed):
    async def scenario(saver):
        rng = Random(seed)
        kept = [(await step(saver, log=LOG[:20]), LOG[:20], None)]
        for number in range(1, 41):
            config, log, _ = rng.choice(kept) if rng.random() < 0.2 else kept[-1]
            log, run_id = edited(log, rng), rng.choice("ab")
            config, checkpoint, _, versions = child_of(await saver.aget_tuple(config), log=log)
            config = await saver.aput(config, checkpoint, {"run_id": run_id}, versions)
            kept.append((config, log, run_id))
            if number % 15 == 0:
                await saver.adelete_for_runs(["a"])
                kept = [one for one in kept if one[2] != "a"]
        logs = [log for _, log, _ in kept]
        await saver.acopy_thread("t", "u")
        await saver.aprune(["t"])
        assert await logs_of(saver) == logs[-1:] and await leftovers(saver) == []
        await saver.adelete_thread("t")
        await step(saver, "u", log=[*logs[-1], *LOG])
        assert await logs_of(saver, "u") == [*logs, [*logs[-1], *LOG]]
        await saver.adelete_thread("u")
        assert await stored_keys(saver) == []

    in_virtual_time(scenario)


def test_prune_frees_the_items_that_were_removed_from_a_list(in_virtual_time):
    async def scenario(saver):
        await grow(saver, [20, 30, 25])
        await saver.aprune(["t"])
        assert await logs_of(saver) == [LOG[:25]]
        assert not any(LOG[25][:20].encode() in value for value in await stored(saver))

    in_virtual_time(scenario)


def test_list_items_shared_by_checkpoints_do_not_expire_until_the_conversation_does(
    in_virtual_time,
):
    async def scenario(saver):
        for count in range(20, 28):
            await step(saver, log=LOG[:count])
            await asyncio.sleep(1.5)
        assert await logs_of(saver) == [LOG[:count] for count in range(20, 28)]
        await asyncio.sleep(6)
        assert await stored(saver) == []

    in_virtual_time(scenario, ttl_s=2)


def test_forking_a_checkpoint_is_refused_if_another_client_has_deleted_its_contents(
    in_virtual_time,
):
    async def scenario(saver):
        *_, config = await grow(saver, [20, 21])
        await step(saver, metadata={"run_id": "last"}, log=[])
        parent, other = await saver.aget_tuple(config), twin(saver)
        emptied = parent.checkpoint | {"channel_values": {"log": []}}
        await other.aput(parent.parent_config, emptied, {}, {})
        await other.adelete_for_runs(["last"])
        with pytest.raises(ThreadMovedOnError, match="no longer has the checkpoint"):
            await saver.aput(*child_of(parent, log=LOG[:22]))

    in_virtual_time(scenario)


@pytest.mark.parametrize("is_pruned", [False, True])
def test_editing_a_checkpoint_in_place_is_refused_if_it_was_pruned_meanwhile(
    in_virtual_time, is_pruned
):
    async def scenario(saver):
        _, old, latest = await grow(saver, [20, 21, 40])
        config, checkpoint, *_ = await saver.aget_tuple(old if is_pruned else latest)
        await twin(saver).aprune(["t"])
        checkpoint["channel_values"]["log"][-1] = "edited"
        with suppress(ThreadMovedOnError):
            await saver.aput(config, checkpoint, {}, checkpoint["channel_versions"])
        assert await logs_of(saver) == [LOG[:40] if is_pruned else [*LOG[:39], "edited"]]

    in_virtual_time(scenario)


def test_deleting_one_fork_of_a_checkpoint_does_not_corrupt_a_list_in_a_later_fork(
    in_virtual_time,
):
    async def scenario(saver):
        parent = await saver.aget_tuple(*await grow(saver, [20]))
        config, checkpoint, _, versions = child_of(parent, log=LOG[:21])
        await saver.aput(config, checkpoint, {"run_id": "sibling"}, versions)
        await twin(saver).adelete_for_runs(["sibling"])
        await saver.aput(*child_of(parent, log=LOG[:22]))
        assert await logs_of(saver) == [LOG[:20], LOG[:22]]

    in_virtual_time(scenario)


@pytest.mark.parametrize("flush_bytes", [1, 10_000])
def test_storage_format_is_not_downgraded_while_an_old_checkpoint_needs_the_newer_one(
    in_virtual_time, monkeypatch, flush_bytes
):
    monkeypatch.setattr(paging, "FLUSH_BYTES", flush_bytes)

    async def scenario(saver):
        await step(saver, log=[])
        parent = await saver.aget_tuple(*await grow(saver, [20]))
        await saver.aput_writes(parent.config, [("x", 1)], "task")
        await saver.aput(on(checkpoint_ns="sub", checkpoint_id="?"), checkpoint_of(), {}, {})
        assert await head_formats(saver) == [2]
        parent = await saver.aget_tuple(on())
        parent = parent._replace(config=await saver.aput(*child_of(parent, log=LOG[:20])))
        await saver.aput(*child_of(parent, log=LOG[:21]))
        assert await head_formats(saver) == [3]
        await grow(saver, [7] * 5)
        await saver.acopy_thread("t", "u")
        assert await head_formats(saver) == [3, 3]
        for head in await stored_heads(saver):
            assert head.is_unordered and not records.has_split_values(head.entries)

    in_virtual_time(scenario)


def test_encrypted_list_is_not_split_into_chunks(in_virtual_time):
    cipher = SimpleNamespace(encrypt=lambda x: ("mirror", x[::-1]), decrypt=lambda _, x: x[::-1])

    async def scenario(saver):
        await grow(saver, [20, 21])
        assert await logs_of(saver) == [LOG[:20], LOG[:21]] and await head_formats(saver) == [1]

    in_virtual_time(scenario, serde=EncryptedSerializer(cipher))


def test_checkpoints_with_long_lists_are_fetched_in_batches_of_limited_byte_size(
    in_virtual_time, monkeypatch
):
    monkeypatch.setattr(history, "BATCH_BYTES", 60_000)

    async def scenario(saver):
        await grow(saver, range(20, 26))
        assert len(await saver._listing(on(), None, None, None).next_batch()) == 3

    in_virtual_time(scenario)


def test_checkpoint_record_stays_small_when_the_graph_state_has_fifty_growing_lists(
    in_virtual_time,
):
    async def scenario(saver):
        for count in (9, 10, 15):
            values = {f"log{number}": LOG[:count] for number in range(50)}
            await step(saver, **values)
        assert (await saver.aget(on()))["channel_values"] == values
        (head,) = await stored_heads(saver)
        assert records.size_of(head.entries[-1]) < paging.RETAINED_BYTES

    in_virtual_time(scenario)


def test_list_that_grows_every_other_step_is_stored_in_few_chunks_with_little_duplication():
    rng = Random(0)
    channels = {"log": (value := rng.randbytes(9000))}
    for _ in range(100):
        value += rng.randbytes(1500)
        channels = splitting.split_lists({"log": value}, ["log"], channels, writes_page=False)
        channels = splitting.split_lists(channels, [], channels, writes_page=True)
        header, parts, _, tail = channels["log"]
        assert b"".join((header, *parts, tail)) == value
        assert len(parts) <= splitting.MAX_PARTS and len(tail) <= splitting.SMALLEST_PART_BYTES


def test_large_list_is_split_into_chunks_small_enough_to_read_in_one_round_trip():
    channels = splitting.split_lists({"log": bytes(100_000)}, ["log"], {"log": b""}, False)
    assert max(map(len, channels["log"].parts)) == MAX_VALUE_BYTES


def test_list_of_megabytes_has_few_chunks():
    channels = splitting.split_lists({"log": bytes(3_000_000)}, ["log"], {"log": b""}, False)
    assert len(channels["log"].parts) < splitting.MAX_PARTS
