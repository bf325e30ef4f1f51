"""Tests of `start --spread` in a Ray cluster with default settings and without labels."""

import secrets
import shutil
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import pytest

from tests.system.machines.conftest import START, Machines, bare
from tests.system.machines.hosts import Host, missing
from tests.system.machines.running import wait

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(900)]
RAY_START = "ray start --num-cpus=0 --object-store-memory=100000000 --disable-usage-stats"
DATA = "lib/dynamo_ray/carts"


def join(carts: Machines, host: Host) -> None:
    host.run(f"{RAY_START} --address={carts.ray}")


def store(carts: Machines, line: str) -> str:
    output = carts.store(f"{line} 2>&1", timeout_s=400)
    print(output)
    return output


def places(carts: Machines) -> dict[str, str]:
    """Return the IP address of each member, or its state if it is not up."""
    status = carts.status()
    return {
        one["name"]: one["address"].split(":")[0] if one["state"] == "up" else one["state"]
        for one in (*status["nodes"], *status["coordinators"])
    }


def expect(carts: Machines, hosts: dict[int, Host]) -> None:
    """Wait until the nodes with these numbers, each with its coordinator, are the only members."""
    wanted = {f"{role}{i}": host.address for i, host in hosts.items() for role in "nc"}
    seen: list[object] = []

    def is_reached() -> bool:
        try:
            seen.append(places(carts))
        except ValueError as error:  # no member answers yet
            seen.append(str(error))
        return seen[-1] == wanted

    try:
        wait(is_reached, 300, str(wanted), each_s=4)
    finally:
        print(*(one for one, _ in groupby(seen)), sep="\n")


def first(carts: Machines) -> dict[int, Host]:
    return dict(enumerate(carts.storage.values(), 1))


@pytest.fixture(scope="module")
def carts(folder: Path) -> Iterator[Machines]:
    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    token = secrets.token_hex(32)
    with bare(folder / "s", {"m4": "192.0.2.24"}) as found:
        for host in (*found.hosts.values(), *found.others.values()):
            (host.folder / "home/.ray/auth_token").write_text(token)
        found.head.run(f"{RAY_START} --head --port=6379 --include-dashboard=false")
        for host in found.storage.values():
            join(found, host)
        assert "--spread" in found.head.refused(f"RAY_ADDRESS={found.ray} {START}")
        start = START.removeprefix("dynamo-ray ")
        store(found, f"{start} --spread --dry-run")
        assert not any((host.folder / DATA).exists() for host in found.hosts.values())
        store(found, f"{start} --spread")
        store(found, "put hello world --write 3")
        yield found


def test_each_worker_has_a_node_and_a_coordinator(carts: Machines) -> None:
    expect(carts, first(carts))
    output = store(carts, "status")
    assert "1024 partitions" in output and "share one machine" not in output


def test_members_return_after_ray_restarts_on_every_worker(carts: Machines) -> None:
    for host in carts.storage.values():
        host.crash()
    for host in carts.storage.values():
        join(carts, host)
    expect(carts, first(carts))
    assert "world" in store(carts, "get hello --read 3")


def test_coordinator_is_added_and_removed_with_its_node_unless_the_pool_is_fixed(
    carts: Machines,
) -> None:
    join(carts, carts.others["m4"])
    store(carts, "node add --dry-run")
    assert not (carts.others["m4"].folder / DATA).exists()
    store(carts, "node add --weight 0.05 --yes")
    assert places(carts)["c4"] == places(carts)["n4"] == carts.others["m4"].address
    store(carts, "node remove n4 --yes")
    assert "c4" not in places(carts)
    store(carts, "coordinator scale 3 --yes")
    store(carts, "node add spare --weight 0 --yes")
    assert "c-spare" not in places(carts)
    store(carts, "coordinator scale auto --yes")
    assert places(carts)["c-spare"] == carts.others["m4"].address
    store(carts, "node remove spare --yes")
    expect(carts, first(carts))
    carts.others["m4"].crash()


def test_every_machine_serves_the_redis_port_after_a_rolling_upgrade(carts: Machines) -> None:
    line = "start carts --redis-port 6380 --yes"
    assert "--encrypt off" in carts.head.refused(f"RAY_ADDRESS={carts.ray} dynamo-ray {line}")
    store(carts, "upgrade --encrypt off --yes")
    store(carts, line)
    store(carts, "upgrade --all --yes")
    expect(carts, first(carts))
    output = store(carts, "status")
    assert all(f"{host.address}:6380" in output for host in carts.storage.values())


def test_node_starts_on_the_machine_its_disk_moved_to_and_never_on_an_empty_disk(
    carts: Machines,
) -> None:
    old, new = carts.hosts["m3"], carts.others["m4"]
    store(carts, "stop carts --yes")
    new.crash()
    shutil.rmtree(new.folder / DATA, ignore_errors=True)
    shutil.move(old.folder / DATA, new.folder / DATA)
    assert "n3 will start when its machine" in store(carts, "start carts")
    assert not (old.folder / DATA).exists()
    join(carts, new)
    expect(carts, first(carts) | {3: new})
    assert carts.status()["nodes"][2]["recovery"]["records"] > 0

    shutil.rmtree(new.folder / DATA)
    new.crash()
    store(carts, "node replace n3 --by n9 --yes")
    expect(carts, {1: carts.hosts["m1"], 2: carts.hosts["m2"], 9: old})
    assert "world" in store(carts, "get hello --read 3")

    store(carts, "stop carts --yes")
    carts.head.run(
        f"RAY_ADDRESS={carts.ray} python -c 'import dynamo_ray as d; d.delete_cluster(\"carts\")'"
    )
    assert not any((host.folder / DATA).exists() for host in carts.hosts.values())
