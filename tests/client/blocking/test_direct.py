"""Tests of a blocking client that sends and receives in its caller's thread."""

import asyncio
import gc
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from dynamo_ray.client.blocking import direct
from dynamo_ray.client.results import ExactFound
from dynamo_ray.client.transport import single_requests
from dynamo_ray.core.client.attempts import MAX_PATIENCE_S
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.exact import ClientExact, ExactDone
from dynamo_ray.core.messages.messages import Code, Failure, GetDone, PutDone, Refused
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.errors import (
    BadRequestError,
    ClosedError,
    ConditionFailedError,
    KeyTooLargeError,
    OperationTimeoutError,
    UnavailableError,
)
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.wire.frames import pack
from tests.client.blocking.scripted import WRITTEN, Setup, answer_with_key, blocked_loop, wait
from tests.client.blocking.scripted import setup as setup  # a fixture
from tests.client.scripted import READ_CONTEXT, TICKET, clocks_for
from tests.client.transport.scripted import PUT_DONE

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(module() is None, reason="the fast path is not built"),
]


def test_single_blocking_operations_bypass_the_event_loop(setup):
    with blocked_loop(setup):
        client, one = setup.client, setup.coordinator
        assert client.put("clé", b"value", ttl_s=2).context == b"context"
        assert client.with_options(w=3).delete("key", b"seen", strict=True).context == b"context"
        one.answer = lambda message: GetDone([None], [b"seal"], False)
        assert client.with_options(r=3, resolver=max).get("key", r=1).context.startswith(b"seal")
        assert setup.requests.sender.latencies()[0] >= 3
    put, delete, get = one.asked
    assert (put.keys, put.values, put.ttls_ms) == (["clé".encode()], [b"value"], [2000])
    assert (delete.values, delete.contexts) == ([None], [b"seen"])
    assert (delete.options, get.options) == (RequestOptions(3, True), RequestOptions(1, False))
    assert setup.began - 0.01 < one.expires_ms[-1] / 1000 - 2.0 < runtime.monotonic() + 0.01


@pytest.mark.skipif(not hasattr(module(), "pack"), reason="Python checks large frames on this CPU")
def test_large_replies_bypass_the_event_loop_up_to_a_size_limit(setup):
    state = os.urandom(5 << 20)
    setup.coordinator.answer = lambda asked: GetDone([state[: int(asked.keys[0])]], [b"s"], False)
    with blocked_loop(setup):
        for size in (100_000, 1_000_000, 10, 2 << 20, 10):
            assert setup.client.get(str(size))._state == state[:size]
    assert setup.client.get(str(len(state)))._state == state


def test_linearizable_get_gives_the_same_result_in_c_and_in_python(setup):
    one = setup.coordinator
    one.answer = lambda message: ExactDone([0], [7], [b"value"], [1500])
    found = [setup.client.exact.get("key")]
    assert setup.has_socket
    found += setup.client.exact.get_many(["key"]).values()
    assert found == 2 * [ExactFound(b"value", 7, 1.5)]
    assert one.asked[0] == one.asked[1]


def test_refused_linearizable_get_is_still_linearizable_when_retried(setup):
    replies = [Refused(Code.OVERLOADED, "busy"), ExactDone([0], [0], [None], [0])]
    setup.coordinator.answer = lambda message: replies.pop(0)
    assert not setup.client.exact.get("key").found
    assert [type(one) for one in setup.coordinator.asked] == [ClientExact, ClientExact]


def test_linearizable_put_of_64_kib_bypasses_the_event_loop(setup):
    setup.coordinator.answer = lambda message: WRITTEN
    with blocked_loop(setup):
        assert setup.client.exact.put("key", bytes(1 << 16)).version == 7
    assert setup.coordinator.asked[0].values == [bytes(1 << 16)]


def time_of(message):
    return int.from_bytes(message.ids[0][:8], "big")


def test_linearizable_write_that_bypasses_the_event_loop_sends_what_a_batch_of_one_would_send(
    setup,
):
    one, exact = setup.coordinator, setup.client.exact
    with blocked_loop(setup):
        one.answer = lambda message: ExactDone([1], [7], [b"held"], [0])
        with pytest.raises(ConditionFailedError):
            exact.put("key", b"value", if_absent=True)
        one.answer = lambda message: time.sleep(0.002) or WRITTEN
        assert exact.put("key", b"value", if_version=300, ttl_s=70).version == 7
        assert exact.delete("key", timeout_s=5).version == 0
        assert exact.add("key", -3) == 12
        assert exact.renew("key", 2).version == 7
    exact.put_many({"key": b"value"}, if_versions={"key": 300}, ttl_s=70)
    exact.delete_many(["key"])
    exact.add_many({"key": -3})
    exact.renew_many(["key"], 2)
    assert len({message.ids[0] for message in one.asked}) == 9
    assert all(message.settled_ms == time_of(message) for message in one.asked)
    sent = [replace(message, ids=[], settled_ms=0) for message in one.asked]
    assert sent[1:5] == sent[5:]


def test_linearizable_write_carries_the_timestamp_of_the_clients_oldest_pending_write(setup):
    one = setup.coordinator
    one.answer = lambda message: WRITTEN if message.keys == [b"second"] else None
    thread = threading.Thread(target=setup.client.exact.add, args=["first"])
    thread.start()
    wait(lambda: one.asked)
    call = one.call
    time.sleep(0.002)
    setup.client.exact.add("second")
    one.call = call
    setup.reply(WRITTEN)
    thread.join()
    assert one.asked[1].settled_ms == time_of(one.asked[0]) < time_of(one.asked[1])


@pytest.mark.parametrize("is_refused", [False, True])
def test_client_advances_its_linearizable_write_timestamps_if_the_cluster_clock_is_ahead(
    setup, is_refused
):
    later_ms = int(time.time() * 1000) + 3_600_000
    failures = [Failure(0, int(Code.EXPIRED), 0, 0)] * is_refused
    replies = [replace(WRITTEN, clock=later_ms, failures=failures), WRITTEN, WRITTEN]
    setup.coordinator.answer = lambda message: replies.pop(0)
    assert [setup.client.exact.add("key") for _ in range(2)] == [12, 12]
    assert time_of(setup.coordinator.asked[1]) > later_ms


def test_linearizable_write_with_an_unknown_outcome_is_never_retried_under_a_new_request_id(setup):
    unknown = replace(WRITTEN, failures=[Failure(0, int(Code.UNKNOWN), 2, 1)])
    setup.coordinator.answer = lambda message: unknown
    with pytest.raises(OperationTimeoutError) as raised:
        setup.client.exact.add("key")
    assert raised.value.maybe_applied
    assert len({message.ids[0] for message in setup.coordinator.asked}) == 1


def test_invalid_arguments_raise_the_usual_errors(setup):
    with pytest.raises(TypeError, match=r"^Client\.get\(\) got an unexpected keyword argument 'w'"):
        setup.client.get("key", w=2)
    with pytest.raises(BadRequestError, match="w must be at least 1"):
        setup.client.put("key", b"", w=0)
    assert setup.coordinator.asked == []


def test_failure_in_reply_raises_matching_error(setup):
    setup.coordinator.answer = lambda message: PutDone([None], [Failure(0, Code.KEY_SIZE, 8, 9)])
    with pytest.raises(KeyTooLargeError):
        setup.client.put("key", b"value")
    assert len(setup.coordinator.asked) == 1


def test_refused_put_is_retried_with_same_id(setup):
    replies = [Refused(Code.OVERLOADED, "busy"), PUT_DONE]
    setup.coordinator.answer = lambda message: replies.pop(0)
    assert setup.client.put("key", b"value").context == b"context"
    first, second = setup.coordinator.asked
    assert first.put_ids == second.put_ids


def test_put_is_retried_at_once_after_connection_loss(setup, monkeypatch):
    monkeypatch.setattr(single_requests, "MAX_PATIENCE_S", 1000)
    one = setup.coordinator

    def lose(message):
        one.answer = lambda message: PUT_DONE
        one.connection.abort()

    one.answer = lose
    assert setup.client.put("key", b"value").context == b"context"
    first, second = one.asked
    assert first.put_ids == second.put_ids and second.options.again


@pytest.mark.parametrize("call", ["put", "put_many"])
def test_caller_thread_sends_nothing_on_a_connection_that_has_closed(setup, call):
    """Otherwise the outcome of the next put would be unknown, although it was never received."""
    setup.run(setup.listener.close())
    time.sleep(0.1)
    assert setup.has_socket
    with pytest.raises(Exception) as caught:
        setup.client.put("key", b"") if call == "put" else setup.client.put_many({"key": b""})
    error = caught.value if call == "put" else caught.value.failures["key"]
    assert isinstance(error, UnavailableError)


def test_put_waits_for_a_slow_reply_without_resending_and_times_out_if_none_comes(setup):
    setup.coordinator.answer = lambda message: None
    threading.Timer(3 * MAX_PATIENCE_S, setup.reply).start()
    assert setup.client.put("key", b"value").context == b"context"
    assert len(setup.coordinator.asked) == 1
    setup.borrow()
    setup.coordinator.answer = lambda message: None
    with pytest.raises(OperationTimeoutError) as caught:
        setup.client.put("key", b"value", timeout_s=1.0)
    assert caught.value.maybe_applied


@pytest.mark.parametrize("cut", [1, 11, 12, 15])
@pytest.mark.parametrize("is_reclaimed", [False, True])
def test_reply_may_arrive_in_pieces(setup, cut, is_reclaimed):
    one, sender = setup.coordinator, setup.requests.sender

    def answer(message):
        frame = pack((one.call, PUT_DONE.KIND, *to_fields(PUT_DONE)))
        one.connection._transport.write(frame[:cut])
        time.sleep(0.02)
        if is_reclaimed:
            setup.inner.background.soon(setup.requests.reclaim)
            wait(lambda: not sender.has_socket)
        one.connection._transport.write(frame[cut:])

    one.answer = answer
    assert setup.client.put("key", b"value").context == b"context"
    assert len(one.asked) == 1


def test_interrupted_put_is_not_retried_and_its_reply_is_discarded(setup):
    one, main = setup.coordinator, threading.main_thread().ident

    def interrupt(message):
        time.sleep(0.05)
        signal.pthread_kill(main, signal.SIGINT)

    one.answer = interrupt
    with pytest.raises(KeyboardInterrupt):
        setup.client.put("interrupted", b"value")
    one.answer = answer_with_key
    setup.reply(Refused(Code.OVERLOADED, "busy"))
    for key in (b"first", b"second", b"third"):
        assert setup.client.put(key, b"value").context == key
        time.sleep(0.1)
    assert [put.keys[0] for put in one.asked] == [b"interrupted", b"first", b"second", b"third"]


def test_signal_handler_may_use_the_client_while_the_caller_waits(setup):
    one, inner_results = setup.coordinator, []

    def answer(message):
        if message.keys == [b"outer"]:
            one.outer = one.call
            time.sleep(0.05)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            return None
        one.connection.reply(one.outer, PutDone.KIND, to_fields(PutDone([b"outer"])))
        return answer_with_key(message)

    one.answer = answer
    before = signal.signal(
        signal.SIGUSR1, lambda *_: inner_results.append(setup.client.put("inner", b"").context)
    )
    try:
        assert setup.client.put("outer", b"").context == b"outer"
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert inner_results == [b"inner"] and len(one.asked) == 2


@pytest.mark.parametrize("is_answered", [True, False])
def test_close_waits_for_an_operation_in_another_thread(setup, is_answered):
    setup.coordinator.answer = lambda message: None
    with ThreadPoolExecutor(1) as threads:
        put = threads.submit(setup.client.put, "key", b"value")
        wait(lambda: setup.coordinator.asked)
        if is_answered:
            threading.Timer(0.05, setup.reply).start()
        setup.client.close(10 if is_answered else 0)
        if is_answered:
            assert put.result(20).context == b"context"
        else:
            with pytest.raises(ClosedError, match="may have been applied"):
                put.result(20)


NOTHING = GetDone([None], [b"seal"], False)
UNKNOWN = PutDone([None], [Failure(0, Code.UNKNOWN, 2, 1)])
CROWDED = PutDone([None], [Failure(0, Code.TOO_MANY_SIBLINGS, 2, 1)])


@pytest.mark.parametrize("wait_s", [10, 0])
@pytest.mark.parametrize("before", [[], [UNKNOWN]], ids=["first attempt", "retry"])
def test_close_waits_for_all_attempts_of_an_update(setup, before, wait_s):
    replies = iter([NOTHING, *before, None, CROWDED, PUT_DONE])  # a pause follows CROWDED
    setup.coordinator.answer = lambda message: next(replies)
    with ThreadPoolExecutor(2) as threads:
        update = threads.submit(setup.client.update, "key", lambda _: b"value")
        wait(lambda: len(setup.coordinator.asked) == 2 + len(before))
        threads.submit(setup.client.close, wait_s)
        wait(lambda: setup.inner.is_closed)
        if wait_s:
            setup.reply(UNKNOWN)
            assert update.result(20).context == b"context"
        else:
            with pytest.raises(ClosedError, match="may have been applied"):
                update.result(20)


def test_update_writes_nothing_if_the_client_is_closed_after_its_read(setup):
    setup.coordinator.answer = lambda message: NOTHING
    with pytest.raises(ClosedError, match="connect again"):
        setup.client.update("key", lambda _: setup.client.close() or b"value")
    assert len(setup.coordinator.asked) == 1


def test_call_from_the_background_thread_is_refused(setup):
    async def call():
        assert setup.has_socket
        setup.client.put("key", b"")

    with pytest.raises(RuntimeError, match="background thread"):
        asyncio.run_coroutine_threadsafe(call(), setup.inner.background.loop).result(20)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_does_not_use_the_connection_of_its_parent(setup):
    parents = setup.coordinator.connection
    if (child := os.fork()) == 0:
        signal.alarm(20)
        try:
            os._exit(setup.client.put("child", b"").context != b"context")
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert setup.coordinator.connection is not parents
    assert setup.client.put("parent", b"").context and setup.coordinator.connection is parents


@pytest.mark.parametrize("setup", [0.002], indirect=True)
@pytest.mark.parametrize("threads", [1, 4])
def test_each_thread_gets_its_own_replies_when_threads_compete_for_one_connection(setup, threads):
    setup.coordinator.answer = lambda message: PutDone(list(message.keys))
    keys = [b"%d" % number for number in range(1500)]
    with ThreadPoolExecutor(threads) as pool:
        contexts = list(pool.map(lambda key: setup.client.put(key, b"").context, keys))
    assert contexts == keys
    assert sorted(key for put in setup.coordinator.asked for key in put.keys) == sorted(keys)


def test_closed_client_leaves_no_file_descriptor_open():
    def cycle():
        made = Setup(ping_s=1000)
        made.borrow()
        made.close()

    cycle()
    gc.collect()
    before = len(os.listdir("/dev/fd"))
    for _ in range(5):
        cycle()
    gc.collect()
    assert len(os.listdir("/dev/fd")) < before + 5


def test_put_goes_on_in_the_loop_if_its_thread_loses_the_socket_after_the_read(setup, monkeypatch):
    def lose_socket(*arguments, usual=direct.after_read):
        setup.inner.background.soon(setup.requests.reclaim)
        wait(lambda: not setup.has_socket)
        return usual(*arguments)

    monkeypatch.setattr(direct, "after_read", lose_socket)
    one = setup.coordinator
    one.reads.clear()
    assert setup.client.put("key", b"value").context == b"context"
    (_,), (put,) = one.reads, one.asked
    assert (put.contexts, put.put_ids[0][16:]) == ([READ_CONTEXT], TICKET)


@pytest.mark.parametrize("wait_s", [10, 0])
def test_close_waits_for_both_requests_of_a_put_in_another_thread(setup, wait_s):
    one = setup.coordinator
    one.reads.clear()
    one.answer_read = lambda message: None
    with ThreadPoolExecutor(1) as threads:
        put = threads.submit(setup.client.put, "key", b"value")
        wait(lambda: one.reads)
        if wait_s:
            threading.Timer(0.05, setup.reply, [clocks_for(one.reads[0])]).start()
        setup.client.close(wait_s)
        assert isinstance(put.exception(20), ClosedError) == (not wait_s)
    assert len(one.asked) == bool(wait_s)


def test_put_whose_read_times_out_has_changed_nothing(setup):
    setup.coordinator.answer_read = lambda message: None
    with pytest.raises(OperationTimeoutError, match="nothing was changed"):
        setup.client.put("key", b"value", timeout_s=0.1)
    assert not setup.coordinator.asked


def test_put_is_degraded_if_its_read_was_and_has_the_rest_of_its_timeout(setup):
    one = setup.coordinator
    one.answer_read = lambda read: time.sleep(0.3) or replace(clocks_for(read), degraded=True)
    assert setup.client.put("key", b"value", timeout_s=5).degraded
    assert one.expires_ms[-1] / 1000 < runtime.monotonic() + 4.8


def test_put_that_finds_too_few_nodes_after_its_read_is_sent_once_more(setup):
    unavailable = PutDone([None], [Failure(0, int(Code.UNAVAILABLE), 2, 0)])
    replies = [unavailable, PutDone([b"context"]), unavailable, unavailable]
    setup.coordinator.answer = lambda message: replies.pop(0)
    assert setup.client.put("key", b"value").context == b"context"
    with pytest.raises(UnavailableError):
        setup.client.put("key", b"value")
    assert not replies
