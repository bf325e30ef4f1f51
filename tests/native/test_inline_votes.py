"""Tests of the C code that serves bulk Paxos rounds, and of the thread that fsyncs their votes."""

import asyncio
import errno
import math
import os
import random
import select
import sys
from contextlib import ExitStack, asynccontextmanager, closing
from zlib import crc32

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.ballots import make_ballot
from dynamo_ray.core.exact.content import ID_BYTES, TIME, Content, decode_content
from dynamo_ray.core.messages import encoding
from dynamo_ray.core.messages.effects import Reply
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.exact import Kind, Operate
from dynamo_ray.core.messages.messages import Code, Mint
from dynamo_ray.core.messages.paxos import ALL_ACCEPTED, Accept, Accepted
from dynamo_ray.core.messages.watches import Poll
from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.native import has_poller, module
from dynamo_ray.process import runtime
from dynamo_ray.server.node import synced_appends
from dynamo_ray.storage.log import Log
from dynamo_ray.wire.frames import HEADER, HEADER_BYTES, PREFIX, FrameReader, pack
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import peer_credentials
from tests.native.inline_servers import _plain_disks, counting, file_size_limit  # noqa: F401
from tests.native.test_fuzzing import damaged
from tests.support.loopback import HOST, Loopback, in_both_ways, run, run_for_real, until

pytestmark = pytest.mark.skipif(not has_poller(), reason="needs epoll and C code")
ACCEPTED = Accepted([], [], [])
# The thread writes the votes in both cases.
in_c_and_python = pytest.mark.parametrize("is_inline", [True, False], ids=["C", "Python"])


class ControlledThread:
    """Wraps a sync thread, so that a test can delay an append or send it to another file."""

    def __init__(self, thread):
        self.event, self.result, self.close = thread.event, thread.result, thread.close
        self._thread, self.is_held, self.held, self.fd = thread, False, None, None

    def start(self, fd, frame, lease_end_s):
        assert self.held is None
        self.held = self.fd or fd, frame, lease_end_s
        if not self.is_held:
            self.release()

    def release(self):
        held, self.held = self.held, None
        self._thread.start(*held)


class Owner:
    """A node of a cluster with one partition, and a test's connection to it."""

    def __init__(self, cluster, name):
        self.cluster, self.name, self.server = cluster, name, cluster.nodes[name]
        self.exact, self.store = self.server.node.exact, self.server._registers
        self.log, self.registers = self.store.log.store._ready, self.store.maps[0]
        self._counter = 1 << 60

    async def connect(self):
        credentials = peer_credentials(self.cluster.secrets[0], self.cluster.config.cluster_id)
        self.connection = await connect(HOST, self.server.record.port, credentials)

    def fields(self, message, epoch=None, within_ms=20_000):
        epoch = self.server.ring.epochs[0] if epoch is None else epoch
        return self.connection.remote_expiry(within_ms), epoch, *to_fields(message)

    def ask(self, message, **header):
        async def asking():
            fields = self.fields(message, **header)
            return from_fields(*await self.connection.request(message.KIND, fields, 20))

        return asyncio.create_task(asking())

    def accept(self, key, value=b"value"):
        """Return an Accept of version 7, under a ballot above all earlier ones."""
        self._counter += 2
        ballot = make_ballot(self.exact.acceptor.meta(0).acceptor_ids, self._counter, b"proposer")
        following = make_ballot(b"", self._counter + 1, b"proposer")
        return Accept(following, [key], [0], [ballot], [Content(value, 7).to_bytes()], [None])

    def value(self, key):
        return decode_content(self.exact.acceptor.register(0, key).content).value

    def control_thread(self):
        appends = self.store._appends
        appends._thread = ControlledThread(appends._thread)
        return appends._thread

    @property
    def file(self):
        return self.cluster.folder / self.name / "exact" / self.log._path

    async def check_recovery(self):
        """Kill the node, and check that it recovers all its registers from an undamaged log."""
        if self.name in self.cluster.nodes:
            await self.cluster.kill_node(self.name)
        store = (await self.cluster.start_node(self.name, first_start=False))._registers
        assert not store.doubted
        assert {**store.maps[0], b"": None} == {**self.registers, b"": None}


def put(key, value=b"value", ttl_ms=0):
    id_ = TIME.pack(runtime.wall_ms()) + os.urandom(ID_BYTES - TIME.size)
    return Operate([key], [0], [int(Kind.PUT)], [value], [None], [ttl_ms], [id_])


@asynccontextmanager
async def owners(folder, count=1, is_inline=True):
    """Start `count` nodes, of which the first is ready to propose bulk rounds."""
    settings = Settings(n=count, r=1, w=count, partitions=1)
    async with Loopback(folder, nodes=count, coordinators=0, settings=settings) as cluster:
        found = [Owner(cluster, name) for name in cluster.nodes]
        await until(lambda: all(one.server._exact_keys.may_log_directly for one in found))
        for one in found:
            await one.connect()
            if not is_inline:
                one.server.fast_path.lend_exact = lambda: None
        for key in (b"first", b"second", b"third"):
            assert not (await found[0].ask(put(key))).failures
        await until(lambda: all(o.value(b"third") and not o.exact.registers.pending for o in found))
        try:
            yield found
        except BaseException:
            await cluster.kill_all()  # a graceful stop would wait for a held append
            raise


def test_paxos_in_c_sends_and_logs_the_same_bytes_as_in_python(tmp_path, monkeypatch):
    async def scenario():
        async with owners(tmp_path, 2) as (one, other):
            for connection in other.server.listener.connections:
                connection.interceptor = None  # so that Python sees the bytes
            log, records, apply = one.log, [], one.exact.registers.apply
            one.exact.registers.apply = lambda updates: (
                records.append(apply(updates)) or records[-1]
            )
            size, position = log._size, log.position
            with (
                counting(monkeypatch, type(one.connection), "data_received") as received,
                counting(monkeypatch, one.exact, "on_accepted") as proposed,
                counting(monkeypatch, one.exact, "on_request") as in_python,
                counting(monkeypatch, one.exact, "on_synced") as synced_in_python,
            ):
                values = [os.urandom(size) for size in (0, 1, 200, 256, 5000)]
                replies = [await one.ask(put(b"key", value)) for value in values]
                assert await one.ask(one.accept(b"other")) == ACCEPTED
            assert len(in_python) < 3 and len(synced_in_python) < 3
            first = replies[0].versions[0]
            assert [reply.versions for reply in replies] == [[first + at] for at in range(5)]
            accepts = []
            for connection in other.server.listener.connections:
                stream = b"".join(chunk for receiver, chunk in received if receiver is connection)
                messages = FrameReader().feed(stream)
                assert b"".join(map(pack, messages)) == stream
                accepts += [fields for _, kind, *fields in messages if kind == Accept.KIND]
            sent = [accept for node, accept, *_ in proposed if node == other.server.me]
            for (expires_ms, *fields), accept in zip(accepts, sent, strict=True):
                assert pack(fields) == pack(one.fields(accept)[1:])
                assert 0 < expires_ms / 1000 - runtime.monotonic() <= Settings().times.peer_s
            written = one.file.read_bytes()
            os.truncate(one.file, size)
            log._size, log.position, log._native = size, position, None
            for record in records:
                log.append(record)
            assert one.file.read_bytes() == written

    run(scenario())


@in_c_and_python
@in_both_ways
def test_acceptor_replies_to_each_write_only_after_that_write_is_fsynced(tmp_path, run, is_inline):
    async def scenario():
        async with owners(tmp_path, 1, is_inline) as (one,):
            thread = one.control_thread()
            thread.is_held = True
            first = one.ask(one.accept(b"a", b"old"))
            await until(lambda: thread.held)
            later = [one.ask(one.accept(b"a", value)) for value in (b"newer", b"newest")]
            later.append(one.ask(put(b"second", b"new")))
            await until(lambda: one.value(b"second") == b"new")
            await asyncio.sleep(0.02)
            assert not first.done()
            thread.release()
            assert await first == ACCEPTED
            await asyncio.sleep(0.02)
            assert not any(reply.done() for reply in later)
            thread.release()
            await asyncio.gather(*later)
            await one.check_recovery()

    run(scenario())


@in_c_and_python
@pytest.mark.parametrize("room", [0, 50], ids=["failed", "short"])
@in_both_ways
def test_paxos_accept_is_refused_and_rolled_back_if_the_log_write_fails(
    tmp_path, run, is_inline, room
):
    async def scenario():
        async with owners(tmp_path, 1, is_inline) as (one,):
            size = one.file.stat().st_size
            with file_size_limit(size + room):
                assert await one.ask(one.accept(b"first", b"lost")) != ACCEPTED
            assert (one.value(b"first"), one.file.stat().st_size) == (b"value", size)
            assert await one.ask(one.accept(b"later")) == ACCEPTED
            await one.check_recovery()

    run(scenario())


@pytest.mark.extended
def test_accepted_value_is_recoverable_after_a_partial_log_write_is_retried(tmp_path, monkeypatch):
    async def scenario():
        async with owners(tmp_path) as (one,):
            with ExitStack() as full:
                full.enter_context(file_size_limit(one.file.stat().st_size + 50))
                take_back = Log.take_back
                monkeypatch.setattr(
                    Log, "take_back", lambda *args: full.close() or take_back(*args)
                )
                assert await one.ask(one.accept(b"key")) == ACCEPTED
            await one.check_recovery()

    run_for_real(scenario())


async def fatal_error_of_a_vote(owner, monkeypatch):
    """Send an Accept that ends the process without a reply, and return the reason."""
    reasons = []
    monkeypatch.setattr(runtime, "end_process", lambda why: reasons.append(why) or 1 / 0)
    reply = owner.ask(owner.accept(b"key"))
    await until(lambda: reasons or reply.done())
    await asyncio.sleep(0.02)
    assert reply.cancel(), "the vote must get no reply"
    await owner.cluster.kill_all()
    return reasons[0]


@pytest.mark.extended
@in_c_and_python
def test_failed_fsync_is_fatal_and_recovery_suspects_data_loss(tmp_path, monkeypatch, is_inline):
    async def scenario():
        async with owners(tmp_path, 1, is_inline) as (one,):
            pipe = os.pipe()
            one.control_thread().fd = pipe[1]  # it takes the write, but cannot be synced
            assert one.file.name in await fatal_error_of_a_vote(one, monkeypatch)
            for fd in pipe:
                os.close(fd)
            assert (await one.cluster.start_node("n1", first_start=False))._registers.doubted

    run_for_real(scenario())


def test_failed_background_fsync_ends_the_process_without_acknowledging_the_paxos_accept(
    tmp_path, monkeypatch
):
    async def scenario():
        async with owners(tmp_path) as (one,):
            one.store._appends._thread._write_and_sync = lambda *_: (True, errno.EIO, 0.0)
            assert one.file.name in await fatal_error_of_a_vote(one, monkeypatch)

    run(scenario())


def test_sync_thread_reports_short_writes_and_failed_fsyncs(tmp_path):
    def append(path, lease_end_s=math.inf):
        with open(path, "ab") as file, closing(module().SyncThread()) as thread:
            thread.start(file.fileno(), bytes(100), lease_end_s)
            poller = select.poll()
            poller.register(thread.event, select.POLLIN)
            poller.poll()
            return thread.result()[:2]

    assert append(tmp_path / "log") == (True, 0)
    assert append(tmp_path / "log", lease_end_s=0) == (False, 0)
    assert (tmp_path / "log").stat().st_size == 100
    assert append(os.devnull) == (True, errno.EINVAL)
    with file_size_limit(150):
        assert append(tmp_path / "log") == (False, 0)


def test_unexpected_error_while_preparing_a_paxos_log_append_ends_the_process(
    tmp_path, monkeypatch
):
    """Otherwise the next fsync would acknowledge the votes that were never written."""

    async def scenario():
        async with owners(tmp_path, 1, is_inline=False) as (one,):
            monkeypatch.setattr(synced_appends, "has_descriptor", lambda tail: {}["a bug"])
            assert "a bug" in await fatal_error_of_a_vote(one, monkeypatch)

    run(scenario())


@pytest.mark.parametrize(
    "code",
    [Code.OTHER_EPOCH, Code.NOT_READY, Code.EXPIRED, Code.BAD_REQUEST],
    ids=lambda code: code.name,
)
def test_misrouted_expired_or_invalid_paxos_request_is_refused_and_stores_nothing(
    tmp_path, monkeypatch, code
):
    async def scenario():
        async with owners(tmp_path) as (one,):
            messages, header = [put(b"key"), one.accept(b"key")], {}
            if code == Code.OTHER_EPOCH:
                header["epoch"] = bytes(len(one.server.ring.epochs[0]))
            elif code == Code.NOT_READY:
                one.server.on_tick = lambda: None
                one.server.node.background.source.closed = frozenset({0})
            elif code == Code.EXPIRED:
                header["within_ms"] = -10
            else:
                messages, usual = [put(b"key")], encoding._GETTERS[Operate]
                monkeypatch.setitem(encoding._GETTERS, Operate, lambda one: (*usual(one), 100))
            for message in messages:
                assert (await one.ask(message, **header)).code == code
            assert b"key" not in one.registers

    run(scenario())


def test_refused_paxos_accept_does_not_count_toward_the_majority(tmp_path):
    async def scenario():
        async with owners(tmp_path, 3) as (one, *others):
            for other in others:
                assert await other.ask(other.accept(b"third")) == ACCEPTED
            assert (await one.ask(put(b"third"))).versions == [8]

    run(scenario())


@pytest.mark.parametrize("end", ["time-out", "lost connection", "malformed reply"])
def test_paxos_accept_sent_from_c_has_an_unknown_outcome_if_no_valid_reply_arrives(
    tmp_path, monkeypatch, end
):
    async def scenario():
        async with owners(tmp_path, 3) as (one, _, silent):
            asked, connection = [], one.server.peers[silent.server.me].connection
            silent.exact.proposer.on_accept = lambda to, *_: asked.append(to) or []
            with counting(monkeypatch, one.server, "_send") as sent_by_python:
                assert not (await one.ask(put(b"key"))).failures
            with counting(monkeypatch, one.exact, "on_accepted") as answers:
                await asyncio.sleep(Settings().times.peer_s - 0.5)
                assert asked and not answers and not sent_by_python
                if end == "time-out":
                    await asyncio.sleep(0.7)
                elif end == "lost connection":
                    connection.abort()
                else:
                    reply = Reply(asked[0], Accepted([0], [], []))
                    silent.server.perform(
                        FastPathHooks(silent.server.node).on_exact_effects([reply])
                    )
                await asyncio.sleep(0.1)
            assert [(node, reply) for node, _, reply, _ in answers] == [(silent.server.me, None)]

    run(scenario())


@pytest.mark.parametrize("kind", ["Accept", "Mint"])
def test_reply_that_looks_like_a_write_request_is_not_executed(tmp_path, kind):
    async def scenario():
        async with owners(tmp_path, 2) as (one, other):
            mint = Mint([b"stray"], [0], [b"value"], [CONCURRENT], put(b"").ids, [0])
            stray = mint if kind == "Mint" else one.accept(b"stray")

            def reply_twice(to, *_):
                connection, call, *_ = to
                valid = pack((call, Accepted.KIND, *to_fields(ACCEPTED)))
                frames = valid + pack((call, stray.KIND, *one.fields(stray, within_ms=1000)))
                asyncio.get_running_loop().call_soon(connection._transport.write, frames)
                return []

            other.exact.proposer.on_accept = reply_twice
            assert not (await one.ask(put(b"key"))).failures
            assert b"stray" not in {*one.registers, *one.server.node.replica.maps[0]}

    run(scenario())


def test_put_and_paxos_accepts_that_arrive_in_one_socket_read_are_each_logged_once(
    tmp_path, monkeypatch
):
    async def scenario():
        async with owners(tmp_path) as (one,):
            for key in (b"creates the log's segment", b"key"):
                mint = Mint([key], [0], [b"value"], [CONCURRENT], put(key).ids, [0])
                with counting(monkeypatch, one.exact.proposer, "on_accept") as votes:
                    messages = one.accept(b"before"), mint, one.accept(b"after")
                    replies = [one.ask(message, within_ms=1000) for message in messages]
                    before, minted, after = await asyncio.gather(*replies)
                assert before == after == ACCEPTED and len(votes) == 2
            await one.check_recovery()
            assert minted.states == [one.cluster.states_of(b"key")[one.name]]

    run(scenario())


def test_watcher_of_a_key_is_notified_as_soon_as_the_node_accepts_a_write(tmp_path):
    async def scenario():
        async with owners(tmp_path) as (one,):
            thread = one.control_thread()
            notices = one.ask(Poll(b"subscriber", 1, True, [b"key"], [0]))
            await until(lambda: one.exact.registers.awaited)
            thread.is_held, began = True, runtime.monotonic()
            voted = one.ask(one.accept(b"key"))
            assert (await notices).keys == [b"key"]
            assert runtime.monotonic() - began < 0.005  # virtual time
            thread.release()
            await voted

    run(scenario())


def test_key_written_on_the_c_fast_path_is_removed_once_it_expires(tmp_path, monkeypatch):
    monkeypatch.setattr(gc, "ID_RETENTION_MS", 500)

    async def scenario():
        async with owners(tmp_path, 3) as found:
            await found[0].ask(put(b"key", ttl_ms=700))
            await until(lambda: not any(b"key" in one.registers for one in found), 5)
            assert not any(one.exact._remover._expiries for one in found)

    run(scenario())


@pytest.mark.extended
def test_paxos_state_survives_log_rotation_and_snapshots_under_load(tmp_path):
    async def scenario():
        async with owners(tmp_path) as (one,):
            one.log._segment_bytes, rng = 4096, random.Random(1)

            async def write(name):
                while not snapshots.done():
                    await asyncio.sleep(rng.random() / 1000)
                    accept = one.accept(b"%d %d" % (name, rng.randrange(20)), rng.randbytes(200))
                    assert await one.ask(accept) == ACCEPTED

            async def take_snapshots():
                for _ in range(2):
                    await one.store.snapshots.take(one.store.log)
                    await until(lambda: len(one.log.segments) > 3)

            snapshots = asyncio.create_task(take_snapshots())
            await asyncio.gather(snapshots, *map(write, range(8)))
            assert one.log.segments[0][0] > 3
            await one.check_recovery()

    run_for_real(scenario())


@pytest.mark.parametrize("reason", ["full segment", "snapshot"])
def test_paxos_vote_queued_during_log_rotation_is_written_to_the_new_log_file(tmp_path, reason):
    async def scenario():
        async with owners(tmp_path) as (one,):
            thread, file = one.control_thread(), one.file
            thread.is_held = True
            work = [one.ask(one.accept(b"earlier key"))]
            await until(lambda: thread.held)
            if reason == "snapshot":
                work.append(asyncio.create_task(one.store._writer.run(one.log.rotate)))
            else:
                one.log._segment_bytes = one.log._size + 1
            work.append(one.ask(one.accept(b"later key")))
            await until(lambda: one.store.unwritten)
            thread.is_held = False
            thread.release()
            await asyncio.wait_for(asyncio.gather(*work), 5)
            assert b"earlier key" in file.read_bytes() and b"later key" not in file.read_bytes()
            await one.check_recovery()

    run(scenario())


@pytest.mark.extended
def test_graceful_stop_waits_for_the_paxos_log_write_and_ends_the_writer_thread(tmp_path):
    async def scenario():
        async with owners(tmp_path) as (one,):
            thread = one.control_thread()
            thread.is_held = True
            voted = one.ask(one.accept(b"key"))
            await until(lambda: thread.held)
            stopping = asyncio.create_task(one.cluster.stop_all())
            await asyncio.sleep(0.05)
            assert not stopping.done()
            thread.release()
            assert await voted == ACCEPTED
            await stopping
            assert thread._thread.event == -1
            assert thread.event not in asyncio.get_running_loop()._connections
            await one.check_recovery()

    run_for_real(scenario())


def test_paxos_rounds_in_c_leak_no_python_references(tmp_path):
    async def scenario():
        async with owners(tmp_path, 2) as (one, other):
            shared = ALL_ACCEPTED, one.store.unwritten, one.store._appends._thread, other.server.me
            counts = []
            for _ in range(2):
                for _ in range(50):
                    await one.ask(put(b"%d" % len(one.registers)))
                kept = *shared, *sorted(one.server.listener.connections, key=id), Accept, Operate
                counts.append([*map(sys.getrefcount, (*kept, Reply))])
            assert all(after - before < 10 for before, after in zip(*counts, strict=True))

    run(scenario())


@pytest.mark.extended
def test_c_and_python_accept_and_reject_the_same_corrupted_requests(tmp_path):
    async def passed_on(one, payload, lend):
        seen = []
        one.exact.on_operate = one.exact.proposer.on_accept = lambda _, m, *__: seen.append(m) or []
        one.server.fast_path.lend_exact = lend
        if not one.connection.connected:
            await one.connect()
        one.connection._transport.write(HEADER.pack(PREFIX, len(payload), crc32(payload)) + payload)
        await asyncio.sleep(0.02)
        return repr(seen)

    async def scenario():
        async with owners(tmp_path) as (one,):
            rng, lend, passed = random.Random(1), one.server.fast_path.lend_exact, 0
            for _ in range(1000):
                message = rng.choice([put, one.accept])(b"key")
                intact = pack((1001, message.KIND, 0, *one.fields(message)[1:]))[HEADER_BYTES:]
                payload = damaged(rng, intact, len(intact)).tobytes()
                in_c = await passed_on(one, payload, lend)
                assert in_c == await passed_on(one, payload, lambda: None), payload
                passed += in_c != "[]"
            assert 100 < passed < 900

    run(scenario())
