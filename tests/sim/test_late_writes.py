"""Simulations in which a write's attempt arrives after the nodes have forgotten it, or its key.

The expected results are the promises: no resend undoes a later write, and a deleted key stays
deleted. test_every_order.py searches for such cases in all orders.
"""

from contextlib import contextmanager

import pytest

from dynamo_ray import CONCURRENT, OperationTimeoutError
from dynamo_ray.core.messages.messages import ClientPut, Mint, Minted
from tests.sim.order_search import FIRST_REMOVAL_S, LIFETIMES_S, SHORT_TIMES
from tests.sim.programs import PATHS, Program, hold, when_sent
from tests.sim.test_hedging import started

pytestmark = pytest.mark.extended
KEY = b"user:k"
JOBS = [b"user:job:%d" % number for number in range(10)]


@contextmanager
def cluster_of(native, **changes):
    with started(native=native, inline_serving=native, **changes) as run:
        yield run


def links_of(run, program):
    return [x for name in run.cluster.members for x in ((program.name, name), (name, program.name))]


def delete_for_good(run, program, write):
    """Delete what a read finds, and wait until no node has a trace of the key."""
    if write == "shared set":
        shared = program.client.shared_set(KEY)
        assert run.world.call(program.worker.process, shared.contains("item"))
        run.world.call(program.worker.process, shared.delete_key())
    else:
        found = program.get(KEY)
        assert found.found
        program.delete(KEY, found.context)
    run.world.run(LIFETIMES_S)
    tables = [table for node in run.cluster.nodes for table in node.replica.maps]
    assert not any(KEY in table for table in tables)


@PATHS
def test_resend_keeps_the_updates_of_a_put_that_busy_nodes_have_forgotten(native):
    with cluster_of(native) as run:
        producer, worker = Program(run, "producer"), Program(run, "worker")
        others, network = dict.fromkeys((f"user:{n}" for n in range(50)), b""), run.cluster.network
        for node in run.cluster.nodes:
            node.call_inside(node.replica.puts.limit, 20)

        def cut_off():
            for link in links_of(run, producer):
                network.cut(*link)
                run.world.after(1.5, None, network.heal, *link)

        when_sent(run, Minted, cut_off)
        creating = producer.start("put_many", dict.fromkeys(JOBS, b"pending"))
        run.world.run(0.05)
        read = worker.get_many(JOBS)
        assert {one.value for one in read.values()} == {b"pending"}
        worker.put_many(dict.fromkeys(JOBS, b"done"), contexts={x: read[x].context for x in JOBS})
        for _ in range(5):
            worker.put_many(others)
        assert not creating.done()
        producer.result(creating)
        run.world.run(2)
        assert all(b"done" in one.values for one in worker.get_many(JOBS, r=3).values())


WRITES = {
    "put": lambda client: client.put(KEY, b"item"),
    "put with a context": lambda client: client.put(KEY, b"item", CONCURRENT),
    "batch": lambda client: client.put_many({KEY: b"item", JOBS[0]: b"item"}),
    "shared set": lambda client: client.shared_set(KEY).add("item"),
    "update": lambda client: client.update(KEY, lambda old: b"item"),
}


def when_written(run, action):
    """Call `action` with the coordinator to which the write is sent. A reservation comes first."""

    def on_message(sender, receiver, frame):
        if frame.kind == ClientPut.KIND and b"item" in (frame.message.values[0] or b""):
            run.cluster.on_message = None
            action(run.cluster.members[receiver])

    run.cluster.on_message = on_message


def start(run, program, write, **options):
    async def call():
        return await WRITES[write](program.worker.client.with_options(**options))

    return run.world.start(program.worker.process, call())


@pytest.mark.parametrize("native, write", [*((True, one) for one in WRITES), (False, "put")])
def test_hung_coordinator_revives_no_deleted_key_whatever_the_timeout(native, write):
    with cluster_of(native, **SHORT_TIMES) as run:
        run.world.run(FIRST_REMOVAL_S)
        program, hung = Program(run, "program"), []

        def hang(coordinator):
            hung.append(coordinator.process)
            run.world.next(coordinator.process.pause)

        when_written(run, hang)
        program.result(start(run, program, write, timeout_s=600))
        delete_for_good(run, program, write)
        hung[0].resume()
        run.world.run(3)
        assert program.values(KEY, r=3) == ()


@pytest.mark.parametrize(
    "write, how, options",
    [
        ("update", "pause", {}),
        ("update", "sleep", {}),
        ("put", "pause", {"timeout_s": 600}),
        ("batch", "sleep", {"timeout_s": 600}),
        ("shared set", "sleep", {"timeout_s": 600}),
    ],
    ids=str,
)
def test_program_that_wakes_late_reports_an_unknown_outcome_and_revives_nothing(
    write, how, options
):
    with cluster_of(True, **SHORT_TIMES) as run:
        run.world.run(FIRST_REMOVAL_S)
        program, other, wake = Program(run, "program"), Program(run, "other"), []

        def stop():
            run.cluster.network.reset(program.name)
            if how == "sleep":
                wake.append(run.world.sleep(program.name))
            else:
                program.worker.process.pause()
                wake.append(program.worker.process.resume)

        when_written(run, lambda _: when_sent(run, Minted, stop))
        task = start(run, program, write, **options)
        run.world.run(0.5)
        delete_for_good(run, other, write)
        wake[0]()
        assert run.world.run(30, task.done)
        error = task.exception()
        error = error.failures[KEY] if write == "batch" else error
        assert isinstance(error, OperationTimeoutError) and error.maybe_applied
        run.world.run(3)
        assert other.values(KEY, r=3) == ()


@PATHS
@pytest.mark.parametrize("context", [CONCURRENT, None], ids=["sibling", "overwrite"])
def test_node_that_froze_with_a_put_in_its_socket_replaces_no_later_write(native, context):
    with cluster_of(native, coordinators=1) as run:
        program, other = Program(run, "program"), Program(run, "other", is_embedded=True)
        node, releases = run.cluster.node(run.cluster.owners(KEY)[0]), []

        def freeze():
            releases.append(hold(run.cluster.coordinators[0], node))
            node.suspend(is_frozen=True)

        when_sent(run, Mint, freeze)
        program.put(KEY, b"first")
        other.put(KEY, b"later", context)
        node.wake()
        run.world.run(0.003)  # the later write arrives first
        releases[0]()
        run.world.run(3)
        assert set(other.values(KEY, r=3)) == {b"later", *[b"first"] * (context is not None)}


@PATHS
def test_chain_of_contexts_stays_small_after_the_write_of_another_program(native):
    with cluster_of(native) as run:
        device, other = Program(run, "device"), Program(run, "other")
        context = device.put(KEY, b"0").context
        other.update(KEY, lambda old: b"corrected")
        for number in range(300):
            context = device.put(KEY, b"%d" % number, context).context
            assert len(context) < 1000
        assert set(other.values(KEY, r=3)) == {b"corrected", b"299"}
