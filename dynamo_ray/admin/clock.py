"""The cluster's time for a command, which may run on a machine with a wrong clock."""

import asyncio
import math
from collections.abc import Callable
from contextlib import closing

from dynamo_ray.admin.node_connections import NodeConnections, json_in
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.cluster_time import ClusterTime, Reading, readings_in
from dynamo_ray.core.messages.kinds import STATUS, STATUS_CLOCK, STATUSED
from dynamo_ray.process import runtime
from dynamo_ray.wire.keys import Credentials

Clock = Callable[[], int]


async def clock_of(session: Session, credentials: Credentials) -> Clock:
    with closing(NodeConnections(session.placement(), credentials)) as nodes:
        return await cluster_clock(nodes)


async def cluster_clock(nodes: NodeConnections) -> Clock:
    """Return a function that gives the time of most reachable nodes, in ms since 1970.

    It gives this machine's time if no node answers.
    """
    records, time = nodes.placement.view.nodes(), ClusterTime(b"", math.inf)
    readings: dict[bytes, tuple[Reading, Reading | None]] = {}

    async def read(node: bytes) -> None:
        sent_s = runtime.monotonic()
        report = json_in(await nodes.ask_all([node], STATUS, (STATUS_CLOCK,)), STATUSED)[node]
        if report:
            readings[node] = readings_in(report, sent_s, runtime.monotonic())

    await nodes.reach(list(records))
    await asyncio.gather(*map(read, records))
    time.on_nodes({node: records[node].host for node in readings})
    for node, (clock, settled) in readings.items():
        time.on_reading(node, clock, settled)
    time.update(runtime.monotonic(), runtime.wall_s() - runtime.monotonic())
    return lambda: time.wall_ms(runtime.wall_ms(), runtime.monotonic())
