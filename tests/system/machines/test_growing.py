"""A cluster that began on one machine spreads to several, under load and with interruptions."""

import json
import secrets
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.machines.conftest import Machines, bare
from tests.system.machines.hosts import PROFILE, missing
from tests.system.machines.running import profile, wait
from tests.system.machines.test_spread import RAY_START, expect, join, store

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(900)]
CREATE = "start carts --nodes 3 --partitions 16"
SPREAD = "start carts --spread --yes"
RAY_SETTINGS = "RAY_gcs_rpc_server_reconnect_timeout_s=86400"
LOOKUP_S = 3.0  # how often a client looks for a restarted cluster
DATA = "home/.dynamo_ray/data/carts"


@pytest.fixture
def carts(folder: Path) -> Iterator[Machines]:
    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    token = secrets.token_hex(32)
    with bare(folder / token[:4], {}) as found:
        for host in found.hosts.values():
            (host.folder / "home/.ray/auth_token").write_text(token)
            (host.folder / "home/.profile").write_text(f"{PROFILE}export {RAY_SETTINGS}\n")
        found.head.run(f"{RAY_START} --head --port=6379 --include-dashboard=false")
        yield found


def start_client(carts: Machines, host: str = "head") -> subprocess.Popen[str]:
    command = carts.hosts[host].command("python -m tests.system.machines.steady_client")
    client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert client.stdout and client.stdout.readline() == "ready\n"
    return client


def check_client(client: subprocess.Popen[str], since: float = 0.0) -> None:
    """Assert that no write was lost, and that no request has failed `since` that time."""
    result = json.loads(client.communicate(timeout=200)[0])
    print(result)
    assert result["written"] and not result["lost"]
    assert not [error for at, error in result["failed"] if at > since]


def spread_until(carts: Machines, text: str, options: str = "") -> None:
    """Run `start --spread`, and kill it as soon as it has printed `text`."""
    spread = f"dynamo-ray {SPREAD} --ray-address {carts.ray} {options}"
    line = f"echo $$ >/tmp/pid; exec {spread} >/tmp/out 2>&1"
    output = carts.head.folder / "tmp/out"
    output.write_text("")
    command = subprocess.Popen(carts.head.command(line), stdin=subprocess.DEVNULL)
    try:
        wait(lambda: text in output.read_text() or command.poll() is not None, 400, text, 0.1)
    finally:
        print(output.read_text())
    carts.head.run("kill -9 $(cat /tmp/pid)")
    command.wait(20)


def test_default_cluster_moves_to_the_workers_of_another_ray(carts: Machines) -> None:
    carts.head.run(f"dynamo-ray {CREATE}", 300)
    client, token = start_client(carts), carts.head.run("dynamo-ray token")
    for host in carts.storage.values():
        join(carts, host)
    assert "dynamo-ray stop carts" in carts.head.refused(f"dynamo-ray {SPREAD}")
    assert "nodes to add: 3" in store(carts, "start carts --spread --dry-run")
    assert not any((host.folder / DATA / "MACHINE").exists() for host in carts.hosts.values())
    carts.head.run("dynamo-ray stop carts --yes")
    spread_until(carts, "n4 has joined")
    time.sleep(LOOKUP_S)
    serves_since = time.time()
    spread_until(carts, "left to move")
    store(carts, SPREAD)
    check_client(client, serves_since)
    workers = dict(enumerate(carts.storage.values(), 4))
    expect(carts, workers)

    store(carts, "stop carts --yes")
    assert "one machine" not in store(carts, "start carts")
    expect(carts, workers)
    assert carts.head.run("dynamo-ray token") == token
    assert "new" in store(carts, "get early --read 3")
    store(carts, "stop carts --yes")
    store(carts, "delete-cluster carts --yes")
    assert not any((host.folder / DATA).exists() for host in carts.hosts.values())


def test_running_cluster_takes_two_workers_and_outlives_its_first_machine(carts: Machines) -> None:
    store(carts, f"{CREATE} --redis-port 6380 --encrypt off")
    join(carts, carts.hosts["m1"])
    assert "needs 3 machines" in carts.head.refused(f"dynamo-ray {SPREAD} --encrypt off")
    join(carts, carts.hosts["m2"])
    assert "--encrypt off" in carts.head.refused(f"dynamo-ray {SPREAD}")
    profile(carts, "m3")
    client = start_client(carts, "m3")
    spread_until(carts, "n2 is restarting", "--encrypt off")
    call = 'dynamo_ray.start("carts", spread=True, exist_ok=True)'
    carts.head.run(f"python -c 'import dynamo_ray; {call}'", 500)
    expect(carts, {1: carts.head, 4: carts.hosts["m1"], 5: carts.hosts["m2"]})
    assert f"{carts.hosts['m2'].address}:6380" in store(carts, "start carts --exist-ok")
    store(carts, "restart n1 --yes")
    store(carts, "status")
    carts.head.crash()
    check_client(client)
