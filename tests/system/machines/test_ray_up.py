"""Tests of `ray up cluster.yaml` over ssh, from an emulated host outside the cluster.

The file is used unchanged, except for what these hosts lack: Docker, a package index and the user
`ubuntu`. `ray stop` is omitted too, because nothing ran on the hosts before.
"""

import json
import secrets
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.system.machines.conftest import FILE, START, Machines, bare
from tests.system.machines.hosts import NEEDED, SSH_NEEDED, missing
from tests.system.machines.running import wait
from tests.system.machines.test_machines import is_whole

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(500)]

ROUTING = {"desk": "192.0.2.1"}
LEFT_OUT = "ray stop"
UP_S = 240.0
CUT_S = 45.0


def adapted() -> dict[str, Any]:
    """Return the contents of cluster.yaml, adapted to the emulated hosts."""
    given = {name: one for name, one in FILE.items() if name not in ("docker", "setup_commands")}
    given["auth"] = {"ssh_user": "root", "ssh_private_key": FILE["auth"]["ssh_private_key"]}
    for commands in ("head_start_ray_commands", "worker_start_ray_commands"):
        given[commands] = [one for one in FILE[commands] if one != LEFT_OUT]
    return given


@pytest.fixture(scope="module")
def up(folder: Path) -> Iterator[Machines]:
    """The emulated machines after `ray up` has run."""
    if lacks := missing(NEEDED | SSH_NEEDED):
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    with bare(folder / "b", ROUTING) as found:
        desk = found.others["desk"]
        desk.run("mkdir -m 700 ~/.ssh; ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519")
        for host in found.hosts.values():
            host.begin_sshd((desk.folder / "home/.ssh/id_ed25519.pub").read_text())
        (desk.folder / "home/.ray/auth_token").write_text(secrets.token_hex(32))
        (desk.folder / "home/cluster.yaml").write_text(yaml.safe_dump(adapted()))
        (desk.folder / "home/dist").mkdir()
        (desk.folder / "home/dist/constraints.txt").write_text("")
        desk.run("cd && ray up cluster.yaml --yes --no-config-cache", UP_S)
        yield found


def test_ray_up_starts_ray_on_all_machines(up: Machines) -> None:
    """The head starts Ray on the other machines over ssh."""
    wait(lambda: len(up.machines_in_ray()) == len(up.hosts), UP_S, "Ray on all machines")
    assert sorted(map(str, up.machines_in_ray())) == ["None", "m1", "m2", "m3"]


def test_ray_up_copies_changed_file_to_head(up: Machines) -> None:
    """A second `ray up` copies a changed file of the mounted folder to the head."""
    for host in up.hosts.values():
        assert host.run("cat ~/dynamo_ray/constraints.txt") == ""
    desk = up.others["desk"]
    (desk.folder / "home/dist/constraints.txt").write_text("new")
    desk.run("cd && ray up cluster.yaml --yes --no-config-cache --no-restart", UP_S)
    assert up.hosts["head"].run("cat ~/dynamo_ray/constraints.txt") == "new"


def test_container_user_can_write_to_data_folders(up: Machines) -> None:
    """The data folders are created beforehand, because Docker would create them owned by root."""
    for host in up.hosts.values():
        for folder in ("dynamo_ray", "ray-gcs"):
            host.run(f"setpriv --reuid 1000 --clear-groups touch /var/lib/{folder}/written")


def test_cluster_starts_on_machines_of_ray_up(up: Machines) -> None:
    desk = up.others["desk"]
    desk.run(f"cd && ray exec cluster.yaml 'export RAY_ADDRESS={up.ray}; {START}'", UP_S)
    assert is_whole(up)
    addresses = [node["address"].split(":")[0] for node in up.status()["nodes"]]
    assert addresses == [host.address for host in up.storage.values()]
    up.store("put -c carts key value")
    assert up.store("get -c carts key") == "value"


def test_members_are_not_restarted_after_long_network_cut(up: Machines) -> None:
    """A cut longer than the launcher's 30 s heartbeat timeout does not restart Ray."""
    pids = {node["name"]: node["pid"] for node in up.status()["nodes"]}
    up.hosts["m2"].unplug()
    time.sleep(CUT_S)
    assert up.store("get -c carts key") == "value"
    up.hosts["m2"].plug()
    wait(lambda: is_whole(up), 90, "a whole cluster")
    time.sleep(10)  # give the launcher time to restart Ray, if it is going to
    assert is_whole(up)
    assert {node["name"]: node["pid"] for node in up.status()["nodes"]} == pids


def test_ray_restarts_by_itself_on_crashed_machine(up: Machines) -> None:
    """The launcher's monitor restarts Ray on a crashed machine, and the node keeps its data."""
    host = up.hosts["m1"]
    host.crash()
    host.run("/usr/sbin/sshd -f ~/.ssh/sshd_config -E ~/.ssh/log")
    took = wait(lambda: "m1" in up.machines_in_ray() and is_whole(up), UP_S, "a whole cluster")
    print(json.dumps({"back_s": round(took)}))
    assert up.store("get -c carts key") == "value"
