"""Tests of `node kill` and `node snapshot`, without Ray."""

import os
import socket
from typing import Any

import pytest

from dynamo_ray.actors.ray_cluster import local_ray
from dynamo_ray.cluster.finding import running
from tests.cli.conftest import Command
from tests.cli.fake_ray import BEGUN, FakeRay
from tests.support.loopback import Threaded


@pytest.fixture
def killed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the pids passed to os.kill instead of killing: the servers run in the test process."""
    pids: list[int] = []
    monkeypatch.setattr(os, "kill", lambda pid, sign: pids.append(pid))
    return pids


@pytest.mark.extended
def test_node_kill_refuses_process_that_is_not_a_node(
    dr: Command, carts: Threaded, killed: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    done = dr("node", "kill", "n1", "--yes")
    assert done.code == 8 and killed == []
    monkeypatch.setattr(local_ray, "command_of", lambda pid: b"ray::NodeActor")
    assert dr("node", "kill", "n1").code == 2
    assert dr("node", "kill", "n1", "--dry-run").code == 0
    assert killed == []
    assert dr("node", "kill", "n1", "--yes", "--json").json["node"] == "n1"
    assert killed == [os.getpid()]


@pytest.mark.extended
def test_node_kill_refuses_node_on_other_machine(
    dr: Command, carts: Threaded, killed: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`node kill` refuses a remote node, because its pid may belong to another process here."""
    monkeypatch.setattr(local_ray, "command_of", lambda pid: b"ray::NodeActor")
    monkeypatch.setattr(running, "is_local", lambda host: False)
    assert dr("node", "kill", "n1", "--yes").code == 8
    assert killed == []


def test_local_host_names_and_addresses_are_recognized(monkeypatch: pytest.MonkeyPatch) -> None:
    assert running.is_local("127.0.0.1") and running.is_local(socket.gethostname())
    assert not running.is_local("198.51.100.1")
    assert not running.is_local("no-such-host.invalid")


@pytest.mark.extended
def test_node_kill_of_unknown_node_exits_2(dr: Command, carts: Threaded) -> None:
    done = dr("node", "kill", "n9", "--yes")
    assert done.code == 2 and "n1, n2" in done.err


WRITTEN = {"generation": 1, "records": 1200, "bytes": 250_000, "seconds": 0.41}
FAILED = {"problem": "the disk is full"}


def test_snapshot_command_prints_the_result_of_each_node(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    fake.taken = {"n2": WRITTEN, "n1": WRITTEN}
    done = dr("node", "snapshot")
    assert done.code == 0
    assert done.out.decode().splitlines() == [
        f"{name}: 1,200 records, 250.0 kB, in 0.4 s" for name in ("n1", "n2")
    ]
    assert dr("node", "snapshot", "n2", "--wait", "5", "--json").json == {
        "schema": "dynamo_ray.snapshot/1",
        "nodes": fake.taken,
    }
    address = BEGUN["address"]
    assert fake.asked == [("carts", address, 600.0, None), ("carts", address, 5.0, ["n2"])]


@pytest.mark.parametrize(
    ("taken", "code"), [({"n1": WRITTEN, "n2": FAILED}, 9), ({"n1": FAILED}, 1)]
)
def test_failed_snapshot_makes_command_exit_nonzero(
    dr: Command, fake: FakeRay, taken: dict[str, Any], code: int
) -> None:
    dr("start", "carts")
    fake.taken = taken
    done = dr("node", "snapshot")
    assert done.code == code and "the disk is full" in done.err
    assert done.out.count(b"records") == len(taken) - 1


def test_node_snapshot_refuses_other_cluster_with_same_name(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    fake.cluster_id = "cd" * 16
    assert dr("node", "snapshot").code == 8 and fake.asked == []


@pytest.mark.extended
def test_node_kill_spares_a_process_that_got_the_pid_while_the_user_was_asked(
    dr: Command, carts: Threaded, killed: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = [b"ray::NodeActor"]
    monkeypatch.setattr(local_ray, "command_of", lambda pid: commands[-1])
    monkeypatch.setattr("cli.nodes.node.confirmed", lambda *_, **__: not commands.append(b"vim"))
    assert dr("node", "kill", "n1").code == 8 and killed == []
