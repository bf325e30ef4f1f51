"""A put or delete without a context reads its key's clock, and then writes with that context."""

import asyncio
from dataclasses import replace

import pytest

from dynamo_ray import (
    CONCURRENT,
    AsyncClient,
    BatchError,
    KeyTooLargeError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
    ValueTooLargeError,
)
from dynamo_ray.client.transport import flow_control, operations
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    Code,
    Failure,
    PutDone,
    Refused,
    degraded_of,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.settings import Settings, Times
from tests.client.scripted import READ_CONTEXT, TICKET, ScriptedSession, clocks_for
from tests.support.loopback import Loopback, run


class Cluster(ScriptedSession):
    """Answers a read of clocks after `read_s`, and records the time-out of each write."""

    def __init__(self, read_s=0.0, **limits):
        super().__init__(lambda put: PutDone(list(put.keys)), **limits)
        self.read_s, self.timeouts_s = read_s, []

    def ask(self, message, timeout_s, on_answer):
        if isinstance(message, ClientClocks):
            loop = asyncio.get_running_loop()
            loop.call_later(self.read_s, super().ask, message, timeout_s, on_answer)
        else:
            self.timeouts_s.append(timeout_s)
            super().ask(message, timeout_s, on_answer)


async def only_of(batch):
    try:
        (result,) = (await batch).values()
    except BatchError as error:
        raise error.failures["k"] from None
    return result


WRITES = {
    "put": lambda client, **how: client.put("k", b"v", **how),
    "delete": lambda client, **how: client.delete("k", **how),
    "put_many": lambda client, **how: only_of(client.put_many({"k": b"v"}, **how)),
    "delete_many": lambda client, **how: only_of(client.delete_many(["k"], **how)),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


@each_write
def test_write_has_the_context_and_the_ticket_of_a_read_with_its_own_quorum(write):
    async def scenario():
        cluster = Cluster()
        written = await write(AsyncClient(cluster).with_options(r=1), w=3, strict=True)
        (read,), (put,) = cluster.reads, cluster.asked
        assert read.options == put.options == RequestOptions(3, True)
        assert (*put.contexts, put.put_ids[0][16:]) == (READ_CONTEXT, TICKET)
        assert written.context == b"k" and not written.degraded

    run(scenario())


@each_write
def test_write_is_degraded_if_only_its_read_was(write):
    async def scenario():
        cluster = Cluster()
        cluster.answer_read = lambda read: replace(clocks_for(read), states=[None], degraded=True)
        written = await write(AsyncClient(cluster))
        assert written.degraded and written.context == b"k"
        assert len(cluster.asked[0].put_ids[0]) == 16

    run(scenario())


@each_write
@pytest.mark.parametrize("is_whole", [False, True], ids=["of the key", "of the request"])
@pytest.mark.parametrize(
    ("code", "kind"), [(Code.UNKNOWN, OperationTimeoutError), (Code.UNAVAILABLE, UnavailableError)]
)
def test_failure_of_the_read_says_that_nothing_was_applied(write, is_whole, code, kind):
    def fail(read):
        failed = replace(clocks_for(read), failures=[Failure(0, code, 3, 1)])
        return Refused(code, "") if is_whole else failed

    async def scenario():
        cluster = Cluster()
        cluster.settings, cluster.answer_read = Settings(r=1, w=3), fail
        with pytest.raises(kind, match="nothing was") as raised:
            await write(AsyncClient(cluster))
        assert raised.value.required == 3 and not cluster.asked

    run(scenario())


@each_write
@pytest.mark.parametrize(("timeout_s", "left_s"), [(5.0, 3.5), (None, Times().timeout_s)])
def test_chosen_timeout_covers_both_requests_and_the_default_each(write, timeout_s, left_s):
    async def scenario():
        cluster = Cluster(read_s=1.5)
        await write(AsyncClient(cluster), timeout_s=timeout_s)
        (given_s,) = cluster.timeouts_s
        assert given_s == pytest.approx(left_s, abs=0.01) if timeout_s else given_s >= left_s

    run(scenario())


@each_write
def test_write_is_not_sent_if_its_read_took_all_the_time(write):
    async def scenario():
        cluster = Cluster(read_s=1.1)
        with pytest.raises(OperationTimeoutError, match="precedes the write; nothing was changed"):
            await write(AsyncClient(cluster), timeout_s=1)
        assert not cluster.asked

    run(scenario())


@each_write
@pytest.mark.parametrize("end", ["cancel", "close"])
def test_cancelled_write_ends_with_its_read_but_close_waits_for_it(write, end):
    async def scenario():
        client = AsyncClient(cluster := Cluster(read_s=0.5))
        writing = asyncio.create_task(write(client))
        await asyncio.sleep(0.1)
        if end == "cancel":
            writing.cancel()
        await client.close(5)
        await asyncio.sleep(1)
        assert len(cluster.asked) == (end == "close")
        assert writing.cancelled() or writing.result()

    run(scenario())


def test_each_key_of_a_batch_keeps_its_own_context_and_outcome():
    def answer(read):
        failures = [Failure(read.keys.index(b"failed"), Code.UNAVAILABLE, 2, 1)]
        degraded = degraded_of([key == b"degraded" for key in read.keys])
        return replace(clocks_for(read), macs=list(read.keys), degraded=degraded, failures=failures)

    async def scenario():
        cluster = Cluster(key_bytes=10, value_bytes=1000)
        cluster.answer_read = answer
        names = ["given", "failed", "far too long", "large", "degraded", "beside", "plain"]
        items = dict.fromkeys(names, b"v") | {"large": bytes(1001)}
        with pytest.raises(BatchError) as raised:
            await AsyncClient(cluster).put_many(
                items, contexts={"given": b"own", "beside": CONCURRENT}
            )
        (read,), (put,) = cluster.reads, cluster.asked
        assert list(read.keys) == [b"failed", b"degraded", b"plain"]
        assert list(put.keys) == [b"given", b"degraded", b"beside", b"plain"]
        assert list(put.contexts) == [b"own", b"degraded", CONCURRENT, b"plain"]
        assert [one[16:] for one in put.put_ids] == [b"", TICKET, b"", TICKET]
        assert {key: type(error) for key, error in raised.value.failures.items()} == {
            "failed": UnavailableError,
            "far too long": KeyTooLargeError,
            "large": ValueTooLargeError,
        }
        results = raised.value.results
        assert [one.context for one in results.values()] == list(put.keys)
        assert [key for key, one in results.items() if one.degraded] == ["degraded"]

    run(scenario())


def test_write_with_a_context_reads_nothing():
    async def scenario():
        client = AsyncClient(cluster := Cluster())
        await client.put("k", b"v", CONCURRENT)
        await client.delete("k", b"own")
        await client.put_many({"k": b"v"}, contexts={"k": b"own"})
        assert len(cluster.asked) == 3 and not cluster.reads

    run(scenario())


@pytest.mark.parametrize("is_batch", [False, True])
def test_value_counts_as_queued_while_its_read_waits(is_batch, monkeypatch):
    monkeypatch.setattr(flow_control, "MAX_QUEUED_BYTES", 1_000_000)
    monkeypatch.setattr(operations, "EXEMPT_CALLS", 0)

    async def scenario():
        client, tasks, value = AsyncClient(Cluster(read_s=1.0)), [], bytes(100_000)
        for _ in range(40):
            call = only_of(client.put_many({"k": value})) if is_batch else client.put("k", value)
            tasks.append(asyncio.create_task(call))
            await asyncio.sleep(0.0001)
        refused = [type(task.exception()) for task in tasks if task.done()]
        assert len(refused) > 20 and set(refused) == {OverloadedError}
        await asyncio.gather(*(task for task in tasks if not task.done()))
        assert not client._shared.traffic.held

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize(("hung", "timeout_s"), [(1, 0.1), (2, 1.0), (3, None)])
def test_writes_go_on_as_soon_as_owners_hang(tmp_path, hung, timeout_s):
    async def scenario():
        async with Loopback(tmp_path, 6, 1) as cluster:
            client, keys = await cluster.connect(), [b"%d" % number for number in range(50)]
            for key in keys:
                await client.put(key, b"old")
            for name in cluster.owners_of(keys[0])[:hung]:
                cluster.hang(name)
            await asyncio.gather(
                client.put(keys[0], b"new", timeout_s=timeout_s),
                client.put_many(dict.fromkeys(keys[1:], b"new"), timeout_s=timeout_s),
            )

    run(scenario())


def test_strict_batch_fails_only_the_keys_whose_owners_hang(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, 6, 1) as cluster:
            client, keys = await cluster.connect(), [b"%d" % number for number in range(30)]
            await client.put_many(dict.fromkeys(keys, b"old"))
            hung = set(cluster.owners_of(keys[0])[:2])
            lost = {key for key in keys if hung <= set(cluster.owners_of(key))}
            for name in hung:
                cluster.hang(name)
            with pytest.raises(BatchError) as raised:
                await client.put_many(dict.fromkeys(keys, b"new"), timeout_s=2, strict=True)
            assert raised.value.failures.keys() == lost != set(keys)

    run(scenario())


def test_large_batch_with_a_short_timeout_writes_the_keys_that_avoid_a_hung_node(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, 6, 1) as cluster:
            client, keys = await cluster.connect(), [b"%d" % number for number in range(100)]
            await client.put_many(dict.fromkeys(keys, b"old"))
            cluster.hang(hung := cluster.owners_of(keys[0])[0])
            with pytest.raises(BatchError) as raised:
                await client.put_many(dict.fromkeys(keys, b"new"), timeout_s=0.25)
            assert all(hung in cluster.owners_of(key) for key in raised.value.failures)

    run(scenario())
