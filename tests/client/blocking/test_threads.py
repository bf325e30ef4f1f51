"""Tests of threads that have operations in flight on one lent connection at the same time."""

import gc
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import pytest

from dynamo_ray.client.blocking import detours
from dynamo_ray.client.blocking.detours import FIRST_DETOURS, MOST_DETOURS, QUIET_S, Detours
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.messages import Code, GetDone, PutDone, Refused
from dynamo_ray.errors import ClosedError
from dynamo_ray.native import module
from dynamo_ray.wire.frames import pack
from dynamo_ray.wire.peers import Peer
from tests.client.blocking.scripted import (
    WRITTEN,
    Setup,
    answer_with_key,
    blocked_loop,
    make_callers_patient,
    wait,
)
from tests.support.loopback import until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(module() is None, reason="the fast path is not built"),
]

KEYS = [b"a", b"b", b"c"]


class Threads:
    """Threads whose requests the fake coordinator answers only when told to."""

    def __init__(self, setup):
        self.setup, self.sender = setup, setup.requests.sender
        self.pool = ThreadPoolExecutor(300)
        self.calls = {}
        setup.coordinator.answer = self._hold

    def _hold(self, message):
        self.calls.update(dict.fromkeys(message.keys, self.setup.coordinator.call))

    def start(self, call, key, *args):
        future = self.pool.submit(call, key, *args)
        wait(lambda: key in self.calls)
        return future

    def put(self, *keys):
        """Start a put of each key in turn, so that the first one's thread reads the socket."""
        return {key: self.start(self.setup.client.put, key, b"", b"seen") for key in keys}

    def frame(self, key, reply=None):
        reply = reply or PutDone([key])
        return pack((self.calls[key], reply.KIND, *to_fields(reply)))

    def write(self, data):
        transport = self.setup.coordinator.connection._transport
        self.setup.loop.call_soon_threadsafe(transport.write, data)

    def answer(self, *keys):
        self.write(b"".join(map(self.frame, keys)))


@contextmanager
def patient_threads(monkeypatch, encrypt=""):
    make_callers_patient(monkeypatch)
    setup = Setup(1000, encrypt)
    setup.borrow()
    made = Threads(setup)
    try:
        yield made
    finally:
        setup.close()
        made.pool.shutdown(wait=False)


@pytest.fixture
def threads(monkeypatch):
    with patient_threads(monkeypatch) as made:
        yield made


def assert_answered(puts):
    assert [put.result(10).context for put in puts.values()] == list(puts)


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 0, 2)])
def test_each_thread_returns_when_its_own_reply_arrives_without_the_event_loop(threads, order):
    with blocked_loop(threads.setup):
        puts = threads.put(*KEYS)
        for key in (KEYS[at] for at in order):
            assert not any(put.done() for put in puts.values())
            threads.answer(key)
            assert_answered({key: puts.pop(key)})


@pytest.mark.parametrize("cut", [0, 5, 14])
def test_replies_may_arrive_together_and_end_in_a_part_of_the_next(threads, cut):
    with blocked_loop(threads.setup):
        puts = threads.put(*KEYS)
        last, frame = {b"c": puts.pop(b"c")}, threads.frame(b"c")
        threads.write(threads.frame(b"b") + threads.frame(b"a") + frame[:cut])
        assert_answered(puts)
        last |= threads.put(b"d")
        threads.write(frame[cut:] + threads.frame(b"d"))
        assert_answered(last)


@pytest.mark.parametrize("is_reader_answered", [False, True])
def test_unusual_reply_for_one_thread_loses_and_repeats_no_other_operation(
    threads, is_reader_answered
):
    one, puts = threads.setup.coordinator, threads.put(*KEYS)
    one.answer = answer_with_key
    frames = [threads.frame(b"b", Refused(Code.OVERLOADED, "busy")), threads.frame(b"c")]
    frames.insert(0 if is_reader_answered else 2, threads.frame(b"a"))
    threads.write(b"".join(frames))
    assert_answered(puts)
    assert [put.keys[0] for put in one.asked] == [*KEYS, b"b"]


def test_event_loop_continues_the_operations_of_all_threads_when_it_reclaims_the_socket(threads):
    setup, puts = threads.setup, threads.put(*KEYS)
    setup.inner.background.soon(setup.requests.reclaim)
    wait(lambda: not threads.sender.waiting)
    threads.answer(*KEYS)
    assert_answered(puts)
    assert len(setup.coordinator.asked) == len(KEYS)


def test_operations_of_all_threads_are_retried_after_connection_loss(threads):
    one, puts = threads.setup.coordinator, threads.put(*KEYS)
    one.answer = answer_with_key
    threads.setup.loop.call_soon_threadsafe(one.connection.abort)
    assert_answered(puts)
    assert len({put.put_ids[0] for put in one.asked}) == len(KEYS)


def test_close_ends_the_operations_of_all_threads(threads):
    puts = threads.put(*KEYS)
    threads.setup.client.close(0)
    for put in puts.values():
        with pytest.raises(ClosedError, match="may have been applied"):
            put.result(10)


@pytest.mark.parametrize("before", [[], [b"reader"]], ids=["reader", "other thread"])
def test_thread_leaves_a_late_operation_to_the_event_loop(threads, before):
    puts = threads.put(*before)
    threads.sender.late_s = 0.005
    puts |= threads.put(b"late")
    wait(lambda: not threads.sender.has_socket)
    threads.answer(*puts)
    assert_answered(puts)
    assert len(threads.setup.coordinator.asked) == len(puts)


def test_reader_leaves_the_reply_of_a_late_operation_to_the_event_loop(threads, monkeypatch):
    background, has_left = threads.setup.inner.background, threading.Event()
    with blocked_loop(threads.setup):
        monkeypatch.setattr(
            background, "soon", lambda *args, soon=background.soon: (soon(*args), has_left.set())
        )
        puts = threads.put(b"reader")
        threads.sender.late_s = 0.0
        puts |= threads.put(b"late")
        assert has_left.wait(10)
        has_left.clear()
        threads.answer(b"late", b"reader")
        assert has_left.wait(10)
    assert_answered(puts)


@contextmanager
def signalled(threads, handler, before):
    """Run `handler` during a put of b"main", which has begun after `before` and before b"after"."""
    puts, is_handled = threads.put(*before), threading.Event()

    def handle(*_):
        if not is_handled.is_set():
            is_handled.set()
            handler(puts)

    def interrupt():
        wait(lambda: b"main" in threads.calls)
        puts.update(threads.put(b"after"))
        wait(lambda: signal.pthread_kill(main, signal.SIGUSR1) or is_handled.wait(0.05))

    main, usual = threading.get_ident(), signal.signal(signal.SIGUSR1, handle)
    interrupting = threads.pool.submit(interrupt)
    try:
        yield puts
    finally:
        interrupting.result(30)
        signal.signal(signal.SIGUSR1, usual)


@pytest.mark.parametrize("before", [[], [b"reader"]], ids=["reader", "other thread"])
def test_other_threads_get_their_replies_while_a_signal_handler_runs(threads, before):
    def handler(puts):
        threads.answer(b"main", *puts)
        assert_answered(puts)
        threads.setup.coordinator.answer = answer_with_key
        assert threads.setup.client.put("inner", b"").context == b"inner"

    with blocked_loop(threads.setup), signalled(threads, handler, before):
        assert threads.setup.client.put("main", b"").context == b"main"


@pytest.mark.parametrize("before", [[], [b"reader"]], ids=["reader", "other thread"])
def test_exception_of_a_signal_handler_ends_only_the_interrupted_operation(threads, before):
    with signalled(threads, lambda _: 1 / 0, before) as puts, pytest.raises(ZeroDivisionError):
        threads.setup.client.put("main", b"")
    threads.write(threads.frame(b"main", Refused(Code.OVERLOADED, "busy")))
    threads.answer(*puts)
    assert_answered(puts)
    assert len(threads.setup.coordinator.asked) == len(puts) + 1


def test_garbage_collector_does_not_run_while_replies_are_handed_out(threads):
    # A collection could run any Python code. Without the free list of tuples, each result
    # allocates one, which could start a collection.
    keys, seen = [b"%d" % number for number in range(64)], set()
    gets = [threads.start(threads.setup.client.get, key) for key in keys]
    frames = b"".join(threads.frame(key, GetDone([None], [key], False)) for key in keys)
    usual = gc.get_threshold()
    kept = [(number, number, number) for number in range(5000)]
    gc.callbacks.append(lambda *_: seen.add(threads.sender.waiting))
    gc.set_threshold(1)
    try:
        threads.write(frames)
        assert not any(get.result(10).values for get in gets)
    finally:
        gc.set_threshold(*usual)
        gc.callbacks.pop()
    assert kept and gc.isenabled() and seen <= {0, len(keys)}


@pytest.mark.parametrize(("is_exact", "most"), [(True, 4), (False, 256)])
def test_event_loop_takes_over_when_too_many_operations_are_in_flight(threads, is_exact, most):
    client = threads.setup.client
    put, keys = (client.exact if is_exact else client).put, [b"%d" % n for n in range(most + 1)]
    puts = [threads.pool.submit(put, key, b"") for key in keys[:most]]
    wait(lambda: len(threads.calls) == most)
    assert threads.sender.has_socket and threads.sender.waiting == most
    puts.append(threads.start(put, keys[most], b""))
    assert not threads.sender.has_socket
    threads.write(b"".join(threads.frame(key, WRITTEN if is_exact else None) for key in keys))
    assert all(one.result(10) for one in puts)


def test_socket_is_lent_again_although_threads_never_leave_the_event_loop_idle(
    threads, monkeypatch
):
    """A request is answered only when the next has arrived, or when a thread pauses."""
    monkeypatch.setattr(detours, "PAUSE_S", 1000)
    monkeypatch.setattr(detours, "QUIET_S", 1000)
    setup, background = threads.setup, threads.setup.inner.background
    setup.inner.background.soon(setup.requests.reclaim)
    wait(lambda: not setup.has_socket)
    puts = threads.put(b"first")
    for number in range(FIRST_DETOURS - 1):
        following = threads.put(b"%d" % number)
        threads.answer(*puts)
        assert_answered(puts)
        puts = following
    paused = threads.pool.submit(setup.client.put, b"paused", b"")
    wait(lambda: background._awaiting_idle or b"paused" in threads.calls)
    threads.answer(*puts)
    wait(lambda: b"paused" in threads.calls)
    assert setup.has_socket and setup.requests.sender.waiting == 1
    threads.answer(b"paused")
    assert_answered(puts | {b"paused": paused})


def test_client_that_routes_by_key_lends_every_socket_that_threads_have_missed(threads):
    setup, keys = threads.setup, {partition_of(b"%d" % n, 2): b"%d" % n for n in range(20)}.values()
    channels = setup.inner.client.session.channels

    async def route_by_key():
        [first] = channels.values()
        second = Peer(first.address, first.credentials, rng=random.Random(), options=setup._options)
        assert await second.wait_connected(5)
        await until(lambda: second.connection.is_idle)
        setup.requests.reclaim()
        channels.__init__({"c1": first, "c2": second}, None, 0)
        channels.table, channels.coordinators.load[first] = [first, second], 1
        setup.requests._on_busy(False)
        setup.requests.wants_socket = True
        assert [setup.requests.sender.lent_for(key) for key in keys] == [None, None]

    setup.inner.run(route_by_key())
    setup.coordinator.answer, connections = answer_with_key, set()
    with blocked_loop(setup):
        for key in keys:
            assert setup.client.put(key, b"").context == key
            connections.add(setup.coordinator.connection)
    assert len(connections) == 2


def test_pause_ends_although_the_event_loop_stays_busy(threads, monkeypatch):
    monkeypatch.setattr(Detours, "count", lambda *_: 0.001)
    client = threads.setup.client
    held = threads.start(lambda key: client.put_many({key: b""}, timeout_s=30), b"held")
    threads.setup.coordinator.answer = answer_with_key
    assert_answered({b"key": threads.pool.submit(client.put, "key", b"")})
    assert not held.done()


def test_threads_do_not_pause_while_exact_writes_are_frequent():
    counter = Detours()
    assert not any(counter.count(0.0, number % 8 == 0) for number in range(4 * FIRST_DETOURS))


def test_pauses_in_a_series_of_detours_become_rare_and_a_gap_starts_a_new_series():
    counter, times = Detours(), (QUIET_S / 2 * step for step in count())

    def detours_until_pause():
        return next(n for n in range(1, 2 * MOST_DETOURS) if counter.count(next(times)))

    series = [detours_until_pause() for _ in range(10)]
    assert series == [min(FIRST_DETOURS << doublings, MOST_DETOURS) for doublings in range(10)]
    next(times), next(times)
    assert detours_until_pause() == FIRST_DETOURS
