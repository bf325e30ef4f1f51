"""Runs three nodes and a coordinator of the installed release: `python serving.py FOLDER`.

They run over loopback in one process, without Ray, until stdin is closed. The script prints the
address and the client token. An optional second argument is the cluster's secret. It imports
modules by their names in release 0.1, which later releases still support.
"""

from __future__ import annotations

import asyncio
import os
import sys

from dynamo_ray.core.charter import Charter
from dynamo_ray.core.ring import Member

import dynamo_ray  # noqa: F401 (knows the names of modules that have moved)
from dynamo_ray.core.settings import Settings
from dynamo_ray.server.coordinator import open_coordinator
from dynamo_ray.server.node import open_node
from dynamo_ray.wire.keys import client_token

try:
    from dynamo_ray.core.membership.membership import View
except ImportError:  # release 0.1
    from dynamo_ray.core.membership import View

HOST = "127.0.0.1"


def record_of(server):
    """Return the server's membership record, which releases up to 0.6 call `fact`."""
    return server.record if hasattr(server, "record") else server.fact


def known(view, server):
    """Return `view` with the server's membership record added."""
    add = getattr(view, "with_records", None) or view.with_facts
    return add([record_of(server)])


async def main(folder: str, secret: str = "") -> None:
    """Serve until stdin is closed."""
    members = tuple(Member(os.urandom(8), f"n{i}") for i in (1, 2, 3))
    charter = Charter(os.urandom(16), "met", Settings(partitions=16), members)
    secrets, view, servers = [bytes.fromhex(secret) or os.urandom(32)], View(), []
    for member in members:
        place = f"{folder}/{member.name}"
        servers.append(await open_node(charter, secrets, member, place, HOST, view, True))
        view = known(view, servers[-1])
    for node in servers:
        node.learn(view)
    first = await open_coordinator(charter, secrets, "c1", HOST, view)
    print(f"{HOST}:{record_of(first).port}", client_token(secrets[0]), flush=True)
    await asyncio.to_thread(sys.stdin.read)
    for server in (first, *servers):
        await server.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
