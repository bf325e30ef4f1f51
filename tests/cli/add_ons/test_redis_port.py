"""Tests of `dynamo-ray redis` and `start --redis-port`, without Ray."""

import socket
from types import SimpleNamespace

import pytest
import redis

import dynamo_ray
from cli import attach
from dynamo_ray import RedisStatus
from tests.cli.conftest import Command, soon
from tests.cli.fake_ray import FakeRay
from tests.support.loopback import Threaded


class Settable:
    """A fake cluster handle that records changes of its Redis port."""

    name = "carts"
    config = SimpleNamespace(name=name, cluster_id=bytes(16))

    def __init__(self) -> None:
        self.port, self.problems = None, []

    def set_redis_port(self, port, *, dry_run=False) -> RedisStatus:
        if not dry_run:
            self.port = None if port == "off" else port
        urls = [f"redis://h:{self.port}"] if self.port else []
        return RedisStatus(self.port, urls, 2, 0, True, self.problems)


@pytest.fixture
def handle(monkeypatch: pytest.MonkeyPatch) -> Settable:
    one = Settable()
    monkeypatch.setattr(attach, "attached_to", lambda name, profile: one)
    return one


@pytest.mark.extended
def test_commands_show_the_redis_port_but_print_its_password_only_with_the_url_option(
    dr: Command, fragile: Threaded
) -> None:
    assert dr("redis").out.endswith(b"is off\n") and dr("redis", "--url").code == 2
    assert b"Redis" not in dr("status").out
    with socket.create_server(("127.0.0.1", 0)) as foreign:
        port = foreign.getsockname()[1]

        async def serve() -> None:
            for one in fragile.cluster.coordinators.values():
                one.add_ons.redis.serve(port)

        fragile.run(serve())
        done = soon(lambda: dr("redis"), lambda ran: b"another program" in ran.out)
        assert done.code == 9 and dr("redis", "--url").code == 4
        assert b"! Redis clients cannot connect to 127.0.0.1" in dr("status").out
    url = f"redis://127.0.0.1:{port}"
    assert soon(lambda: dr("redis", "--json"), lambda ran: not ran.code).json["urls"] == [url]
    secret = dr("redis", "--url").out.decode().strip()
    assert secret == dynamo_ray.redis_url(address=fragile.address, token=fragile.cluster.token)
    with redis.Redis.from_url(secret) as client:
        assert client.set("k", "v")
        shown = [dr("redis"), dr("status"), dr("status", "--json"), dr("top")]
    assert all(f"{url}  1 connection  ".encode() in ran.out for ran in shown[:2])
    assert shown[2].json["redis"]["connections"] == 1 and url.encode() in shown[3].out
    assert not any(fragile.cluster.token in ran.out.decode() + ran.err for ran in shown)


def test_closing_a_port_needs_confirmation(dr: Command, handle: Settable) -> None:
    def change(*options: str):
        return dr("redis", "-c", "carts", "--port", *options)

    assert change("7000", "--dry-run").code == 0 and handle.port is None
    assert change("7000").code == 0 == change("7000").code and handle.port == 7000
    for port in ("7001", "off"):
        done = change(port)
        assert done.code == 2 and "closes port 7000, with 2 connections" in done.err
    assert change("off", "--yes", "--json").json["port"] is None is handle.port
    handle.problems = ["c1 did not confirm"]
    assert change("off").code == 9


@pytest.mark.parametrize("port", ["0", "65536", "on", "localhost:6379", "-1", "9" * 5000])
def test_invalid_port_is_a_usage_error(dr: Command, port: str) -> None:
    for command in (("redis", "--port"), ("start", "--redis-port")):
        done = dr(*command, port)
        assert done.code == 2 and "give a number from 1 to 65535, or `off`" in done.err


def test_start_checks_the_port_before_it_launches_ray(
    dr: Command, fake: FakeRay, monkeypatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as foreign:
        port = foreign.getsockname()[1]
        done = dr("start", "carts", "--redis-port", str(port))
    assert done.code == 2 and f"another program uses port {port}" in done.err and not fake.started
    # Another test may take the port as soon as it is free.
    monkeypatch.setattr("dynamo_ray.add_ons.redis.admin.port_changes.bind_error", lambda *_: None)
    assert f"Redis port {port}" in dr("start", "carts", "--redis-port", str(port)).err
    assert fake.started[0][1]["redis_port"] == port
