"""Tests that one forwarded port is enough for a client, and for the commands of an operator."""

import asyncio
import threading

import pytest
import trustme

import dynamo_ray
from dynamo_ray.cluster.connecting import admin_session
from dynamo_ray.cluster.connecting.by_address import arguments_for
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.monitor.collecting import Collector
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.relay import MALFORMED, Relay
from dynamo_ray.wire.tls import encryption
from tests.cli.conftest import soon
from tests.support.forwarding import forwarded
from tests.support.loopback import Threaded, until
from tests.wire.tls.conftest import write

pytestmark = pytest.mark.extended
SETTINGS = Settings(partitions=16, times=Times(suspect_s=60.0))


@pytest.fixture(params=["refused", "dropped, with TLS"])
def outside(request, tmp_path, monkeypatch):
    """A cluster, and the only address at which this process reaches it."""
    if drops := request.param != "refused":
        monkeypatch.setenv(encryption.ENVIRONMENT, str(write(tmp_path / "tls", trustme.CA())))
    with (
        Threaded(tmp_path / "data", nodes=3, settings=SETTINGS) as served,
        forwarded(monkeypatch, served.address[:1], drops) as address,
    ):
        monkeypatch.setenv("DYNAMO_RAY_TOKEN", served.cluster.token)
        served.run(served.cluster.healthy())
        yield served, address


def test_every_kind_of_call_works(outside):
    with dynamo_ray.connect(address=outside[1], timeout_s=10) as client:
        client.put("cart:1", b"tea", client.get("cart:1").context)
        client.put_many({f"cart:{number}": b"" for number in range(2, 300)})
        assert (
            client.update("cart:1", lambda old: old + b"!") and len([*client.scan("cart:")]) == 299
        )
        client.shared_set("tags").add("new")
        with client.exact.lock("lock"):
            version = client.exact.put("state", b"old").version
        threading.Timer(0.2, client.exact.put, ("state", b"new")).start()
        assert client.exact.wait("state", after=version, timeout_s=20).value == b"new"
        assert client.exact.first_seen(["a", "a"], name="orders")
        assert client.staleness(0.1).probes and client.usage("cart:").keys == 299
        traces = []
        assert client.with_options(trace=traces.append).get("cart:1").value == b"tea!" and traces
        assert len(client.activity(0.1).notes) == 1, "both coordinators have answered"


def test_commands_work_or_name_the_nodes_that_they_need(outside, dr, tmp_path):
    served, address = outside
    (rows := tmp_path / "rows.csv").write_text("key,value\ncart:1,tea\n")
    assert dr("load", str(rows), "--address", address).code == 0
    assert dr("keys", "--address", address).out == b"cart:1\n"
    status = dr("status", "--address", address)
    assert status.code == 0 and b"c1, c2, n1, n2, n3 cannot be reached from here" in status.out
    assert b"dynamo_operations_total" in dr("metrics", "--address", address).out
    node = served.cluster.nodes["n2"].record
    for words in (
        ["verify"],
        ["where", "k", "--exact"],
        ["repair", "run"],
        ["backup", "create", str(tmp_path / "b")],
        ["dump", str(tmp_path / "dump.jsonl")],
    ):
        ran = dr(*words, "--address", address)
        assert ran.code and f"n2 at {node.host}:{node.port}" in ran.err and "down" not in ran.err


def test_only_a_node_that_is_down_is_shown_as_down(outside, dr):
    served, address = outside

    async def first_poll():
        arguments = arguments_for([address], served.cluster.token)
        async with admin_session(arguments) as (session, credentials):
            collector = Collector(session, credentials)
            try:
                states = (await collector.poll(20)).states
                await asyncio.to_thread(served.run, served.cluster.kill_coordinator("c1"))
                with pytest.raises(dynamo_ray.ClusterNotFoundError, match="state is unknown"):
                    await collector.poll(20)
                return states
            finally:
                collector.close()

    served.run(served.cluster.kill_node("n2"))
    states = {
        one["name"]: one["state"]
        for one in dr("status", "--json", "--address", address).json["nodes"]
    }
    assert states == {"n1": "up", "n2": "down", "n3": "up"}
    assert asyncio.run(first_poll()) == states | {"c1": "up", "c2": "up"}


def test_coordinator_that_refuses_to_relay_still_tells_who_is_down(outside, dr, monkeypatch):
    served, address = outside
    monkeypatch.setattr(
        Relay, "on_request", lambda _, to, call, __: to.reply(call, Refused.KIND, MALFORMED)
    )
    served.run(served.cluster.kill_node("n2"))
    served.run(until(lambda: served.cluster.coordinators["c1"].detector.suspected))
    shown = dr("status", "--address", address).out.decode()
    assert "n1 is unreachable from here" in shown and "n2 is down" in shown
    assert "16 partitions have 2 of 3 owners up" in shown


def test_client_behind_a_load_balancer_outlives_its_coordinator(fragile, monkeypatch):
    with (
        forwarded(monkeypatch, fragile.address) as address,
        dynamo_ray.connect(address=address, token=fragile.cluster.token, timeout_s=10) as client,
    ):
        client.put("cart", b"tea")
        fragile.run(fragile.cluster.kill_coordinator("c1"))
        assert client.get("cart").value == b"tea"


def test_pinned_authority_needs_the_name_behind_a_tunnel(tmp_path, monkeypatch, dr):
    folder = write(tmp_path / "tls", trustme.CA())
    monkeypatch.setenv(encryption.ENVIRONMENT, str(folder))
    with (
        Threaded(tmp_path / "data", nodes=3, settings=SETTINGS) as served,
        forwarded(monkeypatch, served.address[:1]) as address,
    ):
        monkeypatch.setenv("DYNAMO_RAY_TOKEN", served.cluster.token)
        monkeypatch.setenv("DYNAMO_RAY_AUTHORITY", str(folder / "ca.crt"))
        for words in (["get", "k"], ["status"]):
            ran = dr(*words, "--address", address)
            assert ran.code and "set DYNAMO_RAY_TLS_NAME" in ran.err
        with pytest.raises(dynamo_ray.AuthenticationError, match="DYNAMO_RAY_TLS_NAME"):
            asyncio.run(dynamo_ray.async_client(address=address).get("k"))
        monkeypatch.setenv("DYNAMO_RAY_TLS_NAME", "127.0.0.1")
        assert dr("put", "k", "v", "--address", address).code == 0
        with dynamo_ray.connect(address=address, timeout_s=10) as client:
            assert client.get("k").value == b"v"


def test_client_leaves_the_forwarded_port_once_it_can_connect_directly(fragile, monkeypatch):
    connect = runtime.connect
    with (
        forwarded(monkeypatch, fragile.address[:1]) as address,
        dynamo_ray.connect(address=address, token=fragile.cluster.token) as client,
    ):
        channels = client._process_client().client.session.channels
        assert channels.forwarded == [address]
        runtime.connect = connect  # `forwarded` restores it anyway
        assert soon(lambda: channels.forwarded, lambda found: not found) == []
        assert client.put("cart", b"tea") and sorted(channels.named()) == ["c1", "c2"]
