"""Records how each member's view of its peers changes: `python -m tests.system.machines.watch`.

It polls every member ten times a second over separate connections, so that a slow member delays no
other. When stdin is closed, it prints one [time, member, report] per change as JSON. Times come
from this machine's monotonic clock, which all hosts share.
"""

import asyncio
import contextlib
import json
import sys
import time
from typing import Any

import dynamo_ray
from dynamo_ray.cluster.connecting import credentials_of
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.messages.kinds import STATUS
from dynamo_ray.profiles.files import load_profile
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import CallError, WireError
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import Credentials
from dynamo_ray.wire.options import Options

EACH_S = 0.1
ASK_S = 1.0
READY_S = 30.0
OPTIONS = Options(connect_s=0.5)


def of_interest(status: dict[str, Any]) -> dict[str, Any]:
    """Extract the suspected, connected and slow peers from a status, and whether it has hints."""
    known = {name: sorted(status[name]) for name in ("suspected", "connected")}
    return {**known, "slow": status.get("slow", []), "hints": any(status.get("hints", {}).values())}


class Watch:
    """Polls members and records each change of their reports."""

    def __init__(self, credentials: Credentials) -> None:
        self.seen: list[tuple[float, str, dict[str, Any]]] = []
        self._credentials = credentials

    async def follow(self, name: str, host: str, port: int) -> None:
        """Poll one member forever and record its changes, reconnecting after errors."""
        last: dict[str, Any] = {}
        while True:
            with contextlib.suppress(WireError, CallError):
                connection = await connect(host, port, self._credentials, options=OPTIONS)
                try:
                    await self._ask(connection, name, last)
                finally:
                    connection.close()
            await asyncio.sleep(EACH_S)

    async def _ask(self, connection: Connection, name: str, last: dict[str, Any]) -> None:
        while True:
            _, fields = await connection.request(STATUS, (), ASK_S)
            report = of_interest(json.loads(fields[0]))
            if report != last:
                self.seen.append((time.monotonic(), name, report))
                last.clear()
                last.update(report)
            await asyncio.sleep(EACH_S)


async def main() -> None:
    """Poll all members until stdin is closed, then print the changes as JSON."""
    profile = load_profile("carts")
    assert profile is not None
    watch = Watch(credentials_of(profile.token))
    async with await dynamo_ray.connect_async("carts") as client:
        view = client.session.view
        members = [*view.nodes().values(), *serving(view)]
    following = [asyncio.create_task(watch.follow(f.name, f.host, f.port)) for f in members]
    async with asyncio.timeout(READY_S):
        while len({name for _, name, _ in watch.seen}) < len(members):
            await asyncio.sleep(EACH_S)
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    for task in following:
        task.cancel()
    print(json.dumps(watch.seen), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
