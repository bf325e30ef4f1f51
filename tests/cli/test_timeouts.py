"""Tests that --timeout limits a command's wait for a cluster that hangs."""

import os
import socket
from dataclasses import replace

import pytest
import typer

from cli import connect
from cli.main import _application
from dynamo_ray.actors.ray_cluster import address_lookup
from dynamo_ray.client.transport.session import Session
from dynamo_ray.cluster.connecting import sessions
from dynamo_ray.errors import ClusterBusyError
from dynamo_ray.process import runtime
from dynamo_ray.profiles.files import Profile, load_profile, save_profile
from dynamo_ray.wire.keys import client_token

COMMANDS = [
    *("get k", "get --prefix k", "put k v", "delete k", "delete --prefix k --yes", "keys"),
    *("add k", "renew k 5", "wait k", "lock k true", "load ROWS", "usage"),
]


@pytest.fixture
def hung():
    """The address of the cluster `hung`, which accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        save_profile(Profile("hung", os.urandom(16).hex(), [address], client_token(os.urandom(32))))
        yield address


@pytest.fixture
def patience(monkeypatch):
    """The seconds for which each attempt to connect would have waited for a hung cluster."""
    seen = []

    async def give_up(self, timeout_s, members_only=False, least_s=None):
        seen.append(least_s or timeout_s)
        raise ClusterBusyError("it hangs")

    monkeypatch.setattr(Session, "open", give_up)
    return seen


def test_every_command_with_the_option_is_tried():
    def with_timeout(command):
        if any("--timeout" in one.opts for one in command.params):
            yield command.name
        for inner in getattr(command, "commands", {}).values():
            yield from with_timeout(inner)

    assert {*with_timeout(typer.main.get_command(_application()))} == {
        one.split()[0] for one in COMMANDS
    }


@pytest.mark.parametrize("command", COMMANDS)
def test_timeout_limits_connecting(hung, patience, dr, tmp_path, command):
    (rows := tmp_path / "rows.csv").write_text("key,value\ncart,tea\n")
    name, *words = command.replace("ROWS", str(rows)).split()
    assert "it hangs" in dr(name, "--timeout", "3", *words).err
    assert patience == [3]


def test_command_waits_a_minute_by_default_and_at_least_a_second(hung, patience, dr):
    for words in (["get", "k"], ["usage"], ["get", "k", "--timeout", "1ms"]):
        dr(*words)
    assert patience == [60, 60, 1]


def test_ray_is_not_asked_for_a_cluster_that_hangs(hung, patience, dr, monkeypatch):
    save_profile(replace(load_profile("hung"), ray_address=hung))
    monkeypatch.setattr(address_lookup, "_call", lambda *_: pytest.fail("it waits for Ray"))
    assert "it hangs" in dr("get", "k", "--timeout", "1").err


@pytest.mark.extended
def test_hung_cluster_is_reported(hung, dr):
    ran = dr("get", "k", "--timeout", "1")
    assert ran.code and f"the cluster at {hung} accepts connections, but is too busy" in ran.err


@pytest.mark.extended
def test_timeout_limits_all_steps_together(hung, dr, monkeypatch):
    monkeypatch.setattr(connect, "LOOKUP_S", 0.0)
    monkeypatch.setattr(sessions, "in_daemon_thread", lambda _: runtime.sleep(30))  # Ray hangs
    ran = dr("get", "k", "--timeout", "1")
    assert ran.code and "connecting to the cluster 'hung' took over 1 s" in ran.err
