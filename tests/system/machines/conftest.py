"""Fixtures that emulate the machines of cluster.yaml in namespaces and start Ray on them."""

import json
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.system.machines.hosts import ROOT, RUN_S, Host, missing, switched

FILE: dict[str, Any] = yaml.safe_load((ROOT / "cluster.yaml").read_text("utf-8"))
HEAD, ZONES = "head", "abc"
START = "dynamo-ray start carts --data-dir /var/lib/dynamo_ray/carts"

ALIVE = """
import json, ray
from dynamo_ray.ray_adapter.ray_internals import print_messages_to_stderr
print_messages_to_stderr()
ray.init("auto", log_to_driver=False)
print(json.dumps([n["Labels"].get("dynamo-ray/machine") for n in ray.nodes() if n["Alive"]]))
"""


class Machines:
    """The emulated hosts by name, with helpers that run Ray and `dynamo-ray` on them."""

    def __init__(self, hosts: dict[str, Host]) -> None:
        self.hosts = hosts
        self.others: dict[str, Host] = {}
        self.head = hosts[HEAD]
        self.storage = {name: host for name, host in hosts.items() if name != HEAD}
        self.ray = f"{self.head.address}:6379"

    def start_head(self) -> None:
        """Start Ray's head with the command from cluster.yaml, without the autoscaler option."""
        command = FILE["head_start_ray_commands"][-1]
        self.head.run(command.replace("--autoscaling-config=~/ray_bootstrap_config.yaml", ""))

    def start_worker(self, name: str) -> None:
        """Start Ray on a worker with the command from cluster.yaml, as the launcher would."""
        command = FILE["worker_start_ray_commands"][-1]
        self.hosts[name].run(f"export RAY_HEAD_IP={self.head.address}; {command}")

    def store(self, line: str, host: str = HEAD, timeout_s: float = RUN_S) -> str:
        """Run `dynamo-ray LINE` on a host and return its output."""
        command = f"export RAY_ADDRESS={self.ray}; dynamo-ray {line}"
        return self.hosts[host].run(command, timeout_s)

    def status(self, host: str = HEAD) -> dict[str, Any]:
        """Return the parsed output of `dynamo-ray status --json`."""
        # The exit code is non-zero for an unhealthy cluster, but only the output matters here.
        output = self.hosts[host].run("dynamo-ray status -c carts --json || true")
        found: dict[str, Any] = json.loads(output)
        if "error" in found:
            raise ValueError(found["message"])
        return found

    def addresses_of_pool(self) -> list[str]:
        """Return the sorted IP addresses of the coordinators that are up, one entry for each."""
        pool = self.status()["coordinators"]
        return sorted(one["address"].split(":")[0] for one in pool if one["state"] == "up")

    def machines_in_ray(self) -> list[str]:
        """Return the names of the machines that Ray considers alive."""
        found: list[str] = json.loads(self.head.run(f"python -c '{ALIVE}'").splitlines()[-1])
        return found

    def states(self) -> dict[str, str]:
        """Return the state of each storage node, by name."""
        return {node["name"]: node["state"] for node in self.status()["nodes"]}


@pytest.fixture(scope="session")
def folder() -> Iterator[Path]:
    """A temporary folder whose path is short enough for Ray's Unix sockets."""
    path = Path(tempfile.mkdtemp(prefix="dr", dir="/tmp"))
    yield path
    shutil.rmtree(path, ignore_errors=True)


def hosts_of() -> dict[str, str]:
    """Return the address of each machine in cluster.yaml, by machine name."""
    provider = FILE["provider"]
    workers = {f"m{i + 1}": address for i, address in enumerate(provider["worker_ips"])}
    return {HEAD: provider["head_ip"], **workers}


@contextmanager
def bare(folder: Path, extra: dict[str, str]) -> Iterator[Machines]:
    """Create the hosts without Ray, with the machine name and zone files that operators write."""
    with switched(folder, hosts_of() | extra) as hosts:
        found = Machines({name: host for name, host in hosts.items() if name not in extra})
        for name, host in hosts.items():
            host.run("mkdir -m 700 ~/.ray; mkdir /var/lib/dynamo_ray")
            (host.folder / "lib/dynamo_ray/machine").write_text(name + "\n")
        for zone, name in zip(ZONES, found.storage, strict=True):
            (hosts[name].folder / "lib/dynamo_ray/zone").write_text(zone + "\n")
        found.others = {name: hosts[name] for name in extra}
        yield found


@pytest.fixture(scope="module")
def machines(folder: Path) -> Iterator[Machines]:
    """The hosts, with Ray started on each by the commands of cluster.yaml."""
    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    token = secrets.token_hex(32)
    with bare(folder / "a", {}) as found:
        for host in found.hosts.values():
            (host.folder / "home/.ray/auth_token").write_text(token)
        found.start_head()
        for name in found.storage:
            found.start_worker(name)
        yield found
