"""A cluster on real Ray actors for fault injection, controlled from outside Ray.

The test process never attaches to Ray, so it survives when Ray's own processes are killed.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.actors.ray_cluster import local_ray
from dynamo_ray.admin.node_connections import message_in
from dynamo_ray.admin.scan import _page_of
from dynamo_ray.admin.status import Status
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.cluster.connecting import ConnectArguments, by_address, credentials_of, open_async
from dynamo_ray.cluster.directory import read_stored
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.kinds import COPY
from dynamo_ray.errors import ClusterNotFoundError
from dynamo_ray.server.coordinator.embedded import embedded_channel
from dynamo_ray.wire.errors import CallError, WireError
from dynamo_ray.wire.handshake_protocol import connect

ROOT = Path(__file__).resolve().parents[3]
# Lets the members import the package if it is not installed.
PATH = os.pathsep.join([str(ROOT), str(ROOT / ".editable"), os.environ.get("PYTHONPATH", "")])
FOUND_S = 120.0
BACK_S = 120.0  # a busy machine with two cores needs 40 s to restart all members
COMMAND = "from dynamo_ray_cli.main import run; run()"
PAGE_S = 5.0


def wait(condition: Callable[[], Any], timeout_s: float = 40.0, what: str = "it") -> Any:
    """Poll `condition` and return its first true result; fail after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while not (found := condition()):
        assert time.monotonic() < deadline, f"timed out after {timeout_s:g} s waiting for {what}"
        time.sleep(0.1)
    return found


class DrillCluster:
    """A handle for inspecting a running cluster and injecting faults, without attaching to Ray."""

    def __init__(self, name: str, folder: Path, ray: dict[str, Any], reply: dict[str, Any]) -> None:
        self.name = name
        self.ray = ray
        self.addresses: list[str] = reply["addresses"]
        self.token: str = reply["token"]
        founded = read_stored(folder)
        self.config, self.secrets = founded.config, founded.secrets
        self._ring = self.config.ring()

    def status(self) -> Status:
        return by_address.status(self.addresses, self.token)

    def is_whole(self) -> bool:
        """Return whether every member is up and no hints are pending."""
        with suppress(ClusterNotFoundError):  # no member answers
            status = self.status()
            return status.healthy and all(one["state"] == "up" for one in status.coordinators)
        return False

    def pids(self) -> dict[str, int]:
        """Return the pid of each member that answers, by name."""
        with suppress(ClusterNotFoundError):
            status = self.status()
            found = {node.name: node.pid for node in status.nodes if node.pid}
            pool = {one["name"]: one["pid"] for one in status.coordinators if one.get("pid")}
            return found | pool
        return {}

    def ports(self) -> set[int]:
        """Return the ports on which members listen now. A coordinator's may change on restart."""
        status = self.status()
        where = [node.address for node in status.nodes]
        where += [one["address"] for one in status.coordinators]
        return {int(one.rpartition(":")[2]) for one in where if one}

    # ---- faults and commands

    def signal(self, sign: signal.Signals, *names: str) -> dict[str, int]:
        """Send a signal to the named members in quick succession; return their pids by name."""
        known = self.pids()
        pids = {name: known[name] for name in names}
        for pid in pids.values():
            os.kill(pid, sign)
        return pids

    def wait_until_back(self, killed: dict[str, int], timeout_s: float = BACK_S) -> None:
        """Wait until Ray has restarted the killed members and they answer with new pids."""

        def are_back() -> bool:
            now = self.pids()
            return all(now.get(name, pid) != pid for name, pid in killed.items())

        wait(are_back, timeout_s, what=f"the return of {', '.join(killed)}")

    def ray_pids(self, program: str) -> list[int]:
        """Return the pids of this cluster's Ray processes named `program`, such as raylet."""
        found = []
        for pid in sorted(local_ray._pids_of(self.ray["temp_dir"])):
            with suppress(OSError):
                first = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[0].decode()
                if Path(first).name == program:
                    found.append(pid)
        return found

    def command(self, home: Path, *words: str) -> str:
        """Run a `dynamo-ray` command on this cluster in a subprocess and return its output."""
        return _ran(
            [sys.executable, "-c", COMMAND, *words, "-c", self.name, "--yes"],
            self.ray,
            home,
        )

    # ---- clients

    async def client(self, **defaults: Any) -> AsyncClient:
        """Connect a client by address and client token."""
        settled = tuple(sorted(defaults.items()))
        return await open_async(
            ConnectArguments(address=",".join(self.addresses), token=self.token, defaults=settled)
        )

    async def client_by_itself(self) -> AsyncClient:
        """Connect a client with an embedded coordinator, as `coordination="client"` does."""
        asking = await self.client()
        channel = await embedded_channel(self.config, self.secrets, asking.session.view)
        await asking.close(0)
        session = Session([], None, {"here": channel})
        await session.open(5.0)
        return AsyncClient(session)

    # ---- stored data

    async def copies(self, keys: set[bytes]) -> dict[bytes, dict[str, bytes]]:
        """Return the encoded states that reachable nodes hold, as {key: {node name: state}}."""
        asking = await self.client()
        self._ring = asking.session.placement().ring
        records = asking.session.view.nodes().values()
        try:
            reply = await asyncio.gather(*(self._held(record, keys) for record in records))
        finally:
            await asking.close(0)
        found: dict[bytes, dict[str, bytes]] = {key: {} for key in keys}
        for record, held in zip(records, reply, strict=True):
            for key, state in held.items():
                found[key][record.name] = state
        return found

    async def _held(self, record: Any, keys: set[bytes]) -> dict[bytes, bytes]:
        held: dict[bytes, bytes] = {}
        with suppress(WireError, CallError):
            connection = await connect(record.host, record.port, credentials_of(self.token))
            try:
                for partition in {
                    partition_of(key, self.config.settings.partitions) for key in keys
                }:
                    after, is_last = b"", False
                    while not is_last:
                        reply = await connection.request(COPY, (partition, after), PAGE_S)
                        page = _page_of(message_in(reply), after)
                        if page is None:
                            break
                        rows = zip(page.keys, page.states, strict=True)
                        held |= {key: state for key, state in rows if key in keys}
                        is_last = page.last
                        after = page.keys[-1] if page.keys else after
            finally:
                connection.close()
        return held

    def owners(self, key: bytes) -> tuple[str, ...]:
        """Return the names of the key's owners, according to the ring last fetched by `copies`."""
        names = {member.node: member.name for member in self._ring.members}
        owners = self._ring.owners(partition_of(key, self._ring.partitions))
        return tuple(names[node] for node in owners)


def environment(ray: dict[str, Any], home: Path) -> dict[str, str]:
    """Return the environment for a process that must reach this Ray cluster and import our code."""
    return {**local_ray._environment(ray), "DYNAMO_RAY_HOME": str(home), "PYTHONPATH": PATH}


@contextmanager
def hurt(folder: Path, name: str, **more: Any) -> Iterator[DrillCluster]:
    """Run five nodes and two coordinators on a new Ray cluster; kill all by pid on exit."""
    home = folder / "home"
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("PYTHONPATH", PATH)
        ray = local_ray.launch()
    try:
        options = json.dumps({"nodes": 5, "coordinators": 2, "partitions": 32, **more})
        command = [
            "-m",
            "tests.system.chaos.founder",
            name,
            str(folder / "nodes"),
            ray["address"],
            options,
        ]
        done = _ran([sys.executable, *command], ray, home)
        started = DrillCluster(name, folder / "nodes", ray, json.loads(done.splitlines()[-1]))
        wait(started.is_whole, what="a whole cluster")
        yield started
    finally:
        start_times = {pid: _started(pid) for pid in local_ray._pids_of(ray["temp_dir"])}
        local_ray.end(ray)
        for pid, at in start_times.items():  # a suspended process outlives its raylet
            if at and _started(pid) == at:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def _started(pid: int) -> str:
    """Return a process's start time, to detect pid reuse, or "" if it has exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]
    except OSError:
        return ""


def _ran(command: list[str], ray: dict[str, Any], home: Path) -> str:
    done = subprocess.run(
        command,
        cwd=ROOT,
        env=environment(ray, home),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=FOUND_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-2000:] + done.stdout[-2000:]
    return done.stdout
