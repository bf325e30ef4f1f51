"""Starts three etcd members on loopback, and finds their leader."""

import asyncio
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from benchmarks.harness.processes import end_with_parent, free_port
from benchmarks.harness.workloads import Missing
from benchmarks.peers.etcd.client import Client

HOST, MEMBERS = "127.0.0.1", 3
POLL_S, ANSWER_S, ELECTION_S = 0.01, 2.0, 30.0

Members = dict[int, subprocess.Popen[bytes]]
"""The members' processes, by their port for clients."""


def require_etcd() -> str:
    """Return the path of etcd. Raises Missing if it is not installed."""
    if (program := shutil.which("etcd")) is None:
        raise Missing("apt-get install etcd-server")
    return program


@contextmanager
def three_members(*options: str) -> Iterator[Members]:
    """Run a new cluster for the duration of the block, with default settings but for `options`."""
    program = require_etcd()
    peers = {free_port(): f"http://{HOST}:{free_port()}" for _ in range(MEMBERS)}
    members: Members = {}
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, ExitStack() as stack:
        for port, peer in peers.items():
            command = [
                program,
                f"--name={port}",
                f"--data-dir={folder}/{port}",
                f"--listen-client-urls=http://{HOST}:{port}",
                f"--advertise-client-urls=http://{HOST}:{port}",
                f"--listen-peer-urls={peer}",
                f"--initial-advertise-peer-urls={peer}",
                "--initial-cluster=" + ",".join(f"{name}={url}" for name, url in peers.items()),
                "--logger=zap",
                "--log-level=error",
                *options,
            ]
            # etcd would take settings from the environment too.
            process = subprocess.Popen(command, env={}, preexec_fn=end_with_parent)
            members[port] = stack.enter_context(process)
            stack.callback(process.kill)
        yield members


async def connect_to_leader(members: Members, answer_s: float = ANSWER_S) -> tuple[int, Client]:
    """Wait until a living member leads. Return its port, and a client connected to it."""
    loop, deadline = asyncio.get_running_loop(), time.monotonic() + ELECTION_S
    while time.monotonic() < deadline:
        for port in [port for port, process in members.items() if process.poll() is None]:
            with suppress(ConnectionError, TimeoutError), ExitStack() as unless_leader:
                _, client = await loop.create_connection(Client, HOST, port)
                unless_leader.callback(client.close)
                if (await asyncio.wait_for(client.status(), answer_s)).is_leader:
                    unless_leader.pop_all()
                    return port, client
        await asyncio.sleep(POLL_S)
    raise TimeoutError(f"etcd has elected no leader within {ELECTION_S:g} s")
