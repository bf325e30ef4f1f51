"""`exact.first_seen` and `exact.forget_seen` on real servers and clients, in virtual time."""

import asyncio
import itertools
import random
from collections import Counter
from contextlib import suppress
from hashlib import blake2b

import numpy as np
import pyarrow as pa
import pytest

from dynamo_ray import (
    BadRequestError,
    ClusterFullError,
    OperationTimeoutError,
    UnavailableError,
    WrongTypeError,
)
from dynamo_ray.add_ons.first_seen import client as first_seen
from dynamo_ray.add_ons.first_seen.logic.keys import CHECKSUM
from dynamo_ray.add_ons.first_seen.logic.messages import AddKeys
from dynamo_ray.client import bounds
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.transport import failover
from dynamo_ray.core.messages import encoding
from dynamo_ray.core.messages.exact import ExactDone, Outcome
from dynamo_ray.core.messages.messages import Code, Failure, Refused
from dynamo_ray.core.settings import settings_from
from tests.support.loopback import Loopback, run


def on_cluster(tmp_path, scenario, **limits):
    async def main():
        async with Loopback(tmp_path, 3, 2, settings_from({"limits": limits})) as cluster:
            await scenario(cluster, (await cluster.connect()).exact)

    run(main())


def serving(cluster):
    return [
        name
        for name, server in cluster.coordinators.items()
        if server.add_ons.first_seen.cache.size
    ]


async def stored_keys(exact):
    return [key async for key in exact.keys("dynamo-ray:first-seen:")]


@pytest.mark.extended
def test_first_seen_returns_true_only_for_the_first_occurrence_of_each_key(tmp_path):
    async def scenario(cluster, exact):
        assert await exact.first_seen([]) == []
        assert await exact.first_seen(["a", "b", "a", b"b", 1, "1"]) == [1, 1, 0, 0, 1, 1]
        assert await exact.first_seen(iter(["c", "a", "x" * 10**6])) == [True, False, True]
        assert await exact.first_seen(["c", "a"]) == [False, False]
        assert await exact.first_seen(["c"], name="another") == [True]
        assert await exact.first_seen(np.array([1, 2])) == [False, True]
        assert await exact.first_seen(pa.chunked_array([["a"], ["d"]])) == [False, True]
        assert not (await exact.get("a")).found

    on_cluster(tmp_path, scenario)


@pytest.mark.parametrize(
    "keys",
    ["abc", bytearray(2), 7, ["a", None], [1.0], [True], {"url": ["a"]}, pa.table({"url": ["a"]})],
)
def test_invalid_keys_are_refused_before_any_is_added(keys):
    with pytest.raises(WrongTypeError):
        first_seen.prepare_call(keys, "default", None)


def test_first_seen_calls_with_the_same_call_id_report_the_same_keys_as_new(tmp_path):
    async def scenario(cluster, exact):
        await exact.first_seen(["a"])
        other = (await cluster.connect()).exact
        for one in (exact, other):
            assert await one.first_seen("a b b".split(), call_id="batch-1") == [0, 1, 0]
        assert await other.first_seen(["b"], call_id="batch-2") == [False]

    on_cluster(tmp_path, scenario)


@pytest.mark.extended
def test_one_coordinator_serves_all_clients_that_deduplicate_large_batches_against_the_same_set(
    tmp_path,
):
    async def scenario(cluster, exact):
        assert all(await exact.first_seen(range(0, 600, 2)))
        for _ in range(3):
            flags = await (await cluster.connect()).exact.first_seen(range(600), call_id="x")
            assert flags == [bool(n % 2) for n in range(600)]
        assert len(serving(cluster)) == 1

    on_cluster(tmp_path, scenario, value_bytes=1000)


@pytest.mark.extended
def test_keys_stay_seen_after_all_members_were_killed(tmp_path):
    async def scenario(cluster, exact):
        for start in range(0, 100, 10):
            await exact.first_seen(range(start, start + 10))
        await cluster.kill_all()
        await cluster.start_all()
        flags = await (await cluster.connect()).exact.first_seen(range(110))
        assert flags == [n >= 100 for n in range(110)]

    on_cluster(tmp_path, scenario)


@pytest.mark.parametrize("how", ["times out", "is cancelled"])
def test_keys_recorded_by_a_failed_deduplication_call_are_not_duplicates_to_its_retry(
    tmp_path, monkeypatch, how
):
    async def lose_the_reply(*arguments):
        await ask_channel(*arguments)
        await asyncio.sleep(0.2)

    async def scenario(cluster, exact):
        with monkeypatch.context() as patch:
            patch.setattr(failover, "ask_channel", lose_the_reply)
            with pytest.raises(TimeoutError) as caught:
                async with asyncio.timeout(0.5 if how == "is cancelled" else 1.5):
                    await exact.first_seen(["a", "b"], timeout_s=1)
        if how == "times out":
            assert isinstance(caught.value, OperationTimeoutError) and caught.value.maybe_applied
            assert "repeat the call with the same keys" in str(caught.value)
        assert await exact.first_seen(["a"]) == [False]
        assert await exact.first_seen(["a", "b"]) == [True, True]
        assert await exact.first_seen(["a", "b"]) == [False, False]

    ask_channel = failover.ask_channel
    on_cluster(tmp_path, scenario)


@pytest.mark.extended
@pytest.mark.parametrize("when", ["before", "after"])
def test_loss_of_a_majority_while_keys_are_added_is_an_unknown_outcome(tmp_path, monkeypatch, when):
    async def scenario(cluster, exact):
        async def kill_two_nodes(*arguments):
            monkeypatch.undo()
            reply = await failover.ask_channel(*arguments) if when == "after" else None
            for name in ("n1", "n2"):
                await cluster.kill_node(name)
            return reply

        monkeypatch.setattr(failover, "ask_channel", kill_two_nodes)
        with pytest.raises(OperationTimeoutError, match="keys may have been claimed") as caught:
            await exact.first_seen(["a"])
        assert "coordinator" not in str(caught.value) and "nothing" not in str(caught.value)
        await cluster.start_all()
        assert await exact.first_seen(["a"]) == [True]

    on_cluster(tmp_path, scenario)


def test_cluster_full_error_during_a_call_warns_that_some_keys_may_be_marked_as_seen(
    tmp_path, monkeypatch
):
    async def scenario(cluster, exact):
        async def refuse(*_):
            return Refused(Code.NO_MEMORY)

        async def once(*arguments):
            monkeypatch.setattr(failover, "ask_channel", refuse)
            return await ask_channel(*arguments)

        monkeypatch.setattr(failover, "ask_channel", once)
        with pytest.raises(ClusterFullError, match=r"full; delete keys.*may have been claimed"):
            await exact.first_seen(range(100))

    ask_channel = failover.ask_channel
    on_cluster(tmp_path, scenario, value_bytes=1000)


def test_error_for_an_invalid_set_name_or_call_id_names_the_argument(tmp_path):
    async def scenario(cluster, exact):
        with pytest.raises(WrongTypeError, match="call_id must be str or bytes"):
            await exact.first_seen(["a"], call_id=3)
        with pytest.raises(BadRequestError, match=r"name is 1 bytes too long.*limits\.key_bytes"):
            await exact.first_seen(["a"], name="x" * (1025 - len(first_seen.ID_PREFIX)))

    on_cluster(tmp_path, scenario)


@pytest.mark.extended
def test_first_seen_calls_that_race_to_create_a_deduplication_set_use_the_same_set(tmp_path):
    async def after(pause_s, exact):
        async def slow_put(*arguments, **options):
            await asyncio.sleep(pause_s)
            return await put(*arguments, **options)

        put, exact.put = exact.put, slow_put
        return await exact.first_seen(["a"])

    async def scenario(cluster, exact):
        other = (await cluster.connect()).exact
        assert await asyncio.gather(after(0.1, exact), after(1, other)) == [[True], [False]]

    on_cluster(tmp_path, scenario)


def test_key_that_could_not_be_stored_is_not_reported_as_new(tmp_path, monkeypatch):
    def refuse_writes(server):
        def ask(message, expires, answer):
            failure = Failure(0, Code.NO_MEMORY, 2, 0)
            if message.values[0] is None:
                server.ask(message, expires, answer)
            else:
                answer(ExactDone([Outcome.DONE], [0], [None], [0], 0, [failure]))

        monkeypatch.setattr(server.add_ons.first_seen, "_ask", ask)

    async def scenario(cluster, exact):
        for server in cluster.coordinators.values():
            refuse_writes(server)
        with pytest.raises(ClusterFullError):
            await exact.first_seen(["a"])
        monkeypatch.undo()
        assert await (await cluster.connect()).exact.first_seen(["a"]) == [True]

    on_cluster(tmp_path, scenario)


def test_deduplication_survives_one_out_of_memory_error_while_storing_the_checksum_of_its_log(
    tmp_path, monkeypatch
):
    def refuse_first_record(server, refused):
        def ask(message, expires, answer):
            if message.values[0] is None or not message.keys[0].endswith(CHECKSUM) or refused:
                server.ask(message, expires, answer)
            else:
                refused.append(Failure(0, Code.NO_MEMORY, 2, 0))
                answer(ExactDone([Outcome.DONE], [0], [None], [0], 0, refused))

        monkeypatch.setattr(server.add_ons.first_seen, "_ask", ask)

    async def scenario(cluster, exact):
        refused = []
        for server in cluster.coordinators.values():
            refuse_first_record(server, refused)
        assert await exact.first_seen(["a"]) == [True] and refused

    on_cluster(tmp_path, scenario)


@pytest.mark.extended
def test_deleting_the_set_of_seen_keys_resets_deduplication_and_leaves_nothing_stored(tmp_path):
    async def scenario(cluster, exact):
        await exact.first_seen(["a"], name="kept")
        kept = await stored_keys(exact)
        for _ in range(2):
            assert await exact.first_seen(["a"]) == [True]
            assert await exact.first_seen(["a", "b"]) == [False, True]
            await (await cluster.connect()).exact.forget_seen()
            assert await stored_keys(exact) == kept

    on_cluster(tmp_path, scenario)


def test_deduplication_call_recreates_the_set_of_seen_keys_if_it_is_deleted_during_the_call(
    tmp_path, monkeypatch
):
    async def scenario(cluster, exact):
        async def forget_first(*arguments):
            monkeypatch.undo()
            await exact.forget_seen()
            return await failover.ask_channel(*arguments)

        await exact.first_seen(["a"])
        monkeypatch.setattr(failover, "ask_channel", forget_first)
        assert await exact.first_seen(["a", "b"]) == [True, True]
        assert await exact.first_seen(["a", "b"]) == [False, False]
        assert len(await stored_keys(exact)) == 4, "the id, two segments and the checksum"

    on_cluster(tmp_path, scenario)


@pytest.mark.extended
def test_slow_deletion_of_a_deduplication_set_spares_a_new_set_of_the_same_name(tmp_path):
    async def scenario(cluster, exact):
        async def delete_and_begin_again(key, **options):
            await exact.delete(key, **options)
            if key.startswith(first_seen.ID_PREFIX):
                await exact.first_seen(["b"])

        await exact.first_seen(["a"])
        slow = (client := await cluster.connect()).exact
        slow.delete = delete_and_begin_again
        await first_seen.SeenSet(slow, client.session, b"default", TimeBudget(None)).stored.forget()
        await cluster.kill_coordinator(serving(cluster)[0])
        assert await exact.first_seen(["a", "b"]) == [True, False]

    on_cluster(tmp_path, scenario)


def test_deduplication_set_restored_from_a_copy_is_not_served_from_a_stale_cache(tmp_path):
    async def scenario(cluster, exact):
        await exact.first_seen(["a"])
        copy = {key: found.value async for key, found in exact.scan("dynamo-ray:")}
        await exact.first_seen(["b"])
        await exact.forget_seen()
        await exact.put_many(copy)
        assert await exact.first_seen(["a", "b"]) == [False, True]

    on_cluster(tmp_path, scenario)


@pytest.mark.parametrize(
    "fields", [("log", 1, bytes(24), b""), (b"", 1, b"", b""), (b"", 1, bytes(24), bytes(17))]
)
def test_decoder_rejects_a_malformed_first_seen_request(fields):
    with pytest.raises(encoding.BadMessageError, match="first_seen is malformed"):
        encoding.from_fields(AddKeys.KIND, fields)


def test_int_of_any_length_is_hashed_as_its_decimal_text():
    (digest,) = first_seen.digests_of([-(10**5000)])
    assert digest == blake2b(b"-1" + b"0" * 5000, digest_size=16, person=b"int").digest()


@pytest.mark.parametrize(
    "keys", [range(10**9), range(10**30), np.broadcast_to(1, 10**9), itertools.count()]
)
def test_too_many_keys_are_refused_without_reading_them_all(keys, monkeypatch):
    monkeypatch.setattr(bounds, "memory_limit", lambda: 2 * 10**6)
    with pytest.raises(BadRequestError, match="pass them in batches"):
        first_seen.digests_of(keys)


def test_first_seen_rejects_a_billion_keys_as_too_many_for_one_deduplication_set(monkeypatch):
    monkeypatch.setattr(bounds, "memory_limit", lambda: 10**12)
    with pytest.raises(BadRequestError, match="several names"):
        first_seen.digests_of(range(10**9))


def test_first_seen_hashes_keys_alike_whether_they_come_from_an_iterator_or_a_list():
    keys = [*range(100), *(f"{n:0100}" for n in range(100)), *map(str, range(300)), np.int8(1), b""]
    assert first_seen.digests_of(iter(keys)) == first_seen.digests_of(keys)


def failed_calls(count):
    unfinished = first_seen.Unfinished()
    calls = [first_seen.prepare_call(["a"], "default", None) for _ in range(count)]
    for call in calls:
        unfinished.remember(call)
    return unfinished, calls, first_seen.prepare_call(["a"], "default", None)


def test_retried_deduplication_call_resumes_the_oldest_failed_call_with_the_same_arguments():
    unfinished, calls, again = failed_calls(2)
    assert [unfinished.resume(again) for _ in range(3)] == [*calls, again]


def test_forked_process_does_not_resume_a_failed_deduplication_call_of_its_parent(monkeypatch):
    unfinished, _, again = failed_calls(1)
    monkeypatch.setattr(first_seen.runtime, "process_id", lambda: -1)
    assert unfinished.resume(again) == again


def test_client_refuses_new_deduplication_calls_while_too_many_await_a_retry(
    monkeypatch,
):
    monkeypatch.setattr(first_seen, "MAX_UNFINISHED", 2)
    unfinished, calls, again = failed_calls(3)
    other, named = (first_seen.prepare_call(["other"], "default", one) for one in (None, "batch"))
    with pytest.raises(BadRequestError, match="were not repeated"):
        unfinished.resume(other)
    assert unfinished.resume(named) == named
    assert [unfinished.resume(again) for _ in range(4)] == [*calls, again]
    assert unfinished.resume(other) == other


def test_key_hashes_match_the_stored_format():
    digests = first_seen.prepare_call(["é", 7], "default", None).digests
    assert [digest.hex() for digest in digests] == [
        "d4b1b0202b21bb84e60a3d272ecab0db",
        "25ab258cb14ce2ef93124044278bb633",
    ]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_each_key_is_reported_as_new_exactly_once_despite_crashes_and_hangs(tmp_path, seed):
    rng, firsts, named = random.Random(seed), Counter(), set()

    async def work(exact, is_over):
        while not is_over.is_set():
            keys = [rng.randrange(3000) for _ in range(rng.randint(1, 20))]
            named.update(keys)
            flags = None
            while flags is None:
                with suppress(OperationTimeoutError, UnavailableError):
                    flags = await exact.first_seen(keys, timeout_s=rng.choice((None, 0.5)))
                await asyncio.sleep(rng.uniform(0, 0.3))
            firsts.update(key for key, flag in zip(keys, flags, strict=True) if flag)

    async def scenario(cluster, _):
        is_over = asyncio.Event()
        clients = [await cluster.connect(nodes_too=True) for _ in range(4)]
        workers = [asyncio.create_task(work(one.exact, is_over)) for one in clients]
        for _ in range(6):
            await asyncio.sleep(rng.uniform(0.3, 0.8))
            name = rng.choice([*serving(cluster) * 3, *cluster.nodes])
            if hangs := rng.random() < 0.4:
                cluster.hang(name)
            elif name in cluster.nodes:
                await cluster.kill_node(name)
            else:
                await cluster.kill_coordinator(name)
            await asyncio.sleep(rng.uniform(0.2, 1.5))
            if hangs:
                cluster.wake(name)
            await cluster.start_all()
        is_over.set()
        await asyncio.gather(*workers)

    on_cluster(tmp_path, scenario)
    assert len(named) > 500 and firsts == Counter(named)


@pytest.mark.extended
def test_call_times_out_if_loading_the_set_is_stuck_at_an_unanswered_read(tmp_path):
    async def scenario(cluster, exact):
        await exact.first_seen(["a"])
        service = cluster.coordinators[serving(cluster)[0]].add_ons.first_seen
        service.cache.evict(float("inf"))
        ask, loop = service._ask, asyncio.get_running_loop()

        def hang_at_second_segment(request, expires, answer):
            if any(key.endswith(b":000000000001") for key in request.keys):
                loop.call_at(expires, answer, Refused(Code.UNKNOWN))
            else:
                ask(request, expires, answer)

        service._ask = hang_at_second_segment
        with pytest.raises(OperationTimeoutError):
            await asyncio.wait_for(exact.first_seen(["a"]), 60)
        service._ask = ask
        assert await exact.first_seen(["a", "b"]) == [False, True]

    on_cluster(tmp_path, scenario)
