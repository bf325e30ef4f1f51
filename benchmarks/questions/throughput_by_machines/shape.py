"""The clusters under test: a node on each machine, three zones, and dynamo_ray's defaults."""

from collections.abc import Sequence
from random import Random

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.machines import partitions_for
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, Slot, View
from dynamo_ray.core.membership.plan import plan
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.protocols import FIRST_REVISION
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from dynamo_ray.wire.keys import client_credentials, client_token
from dynamo_ray.wire.options import Options

ZONES = 3
NODE_PORT = 7000  # below those that the virtual network assigns
SECRET = bytes(range(32))
CLIENT_OPTIONS = Options(interval_s=0.5, missed_pings=10)  # as in cluster/connecting.py


def member_of(index: int, cluster: str = "m", zones: int = ZONES) -> Member:
    """Return the node on the machine with this index, from 0. The zones take turns."""
    machine, zone = f"{cluster}{index + 1}", f"z{index % zones}" if zones > 1 else ""
    return Member(Random(machine).randbytes(8), f"n{index + 1}", zone, 1, machine)


def config_of(machines: int, name: str = "m", zones: int = ZONES) -> ClusterConfig:
    """Return the cluster config that `start` makes for this many machines, with repeatable ids."""
    members = tuple(member_of(index, name, zones) for index in range(machines))
    partitions = partitions_for(machines, Settings().partitions, machines)
    settings = Settings(partitions=partitions, durability="written")
    return ClusterConfig(Random(name).randbytes(16), name, settings, members)


def record_of(node: Member) -> MemberRecord:
    """Return a membership record that the node's own one will override."""
    place = node.machine, NODE_PORT, node.zone, float(node.weight), node.machine
    return MemberRecord(bytes(14), FIRST_REVISION, node.node, NODE_ROLE, node.name, *place)


def view_after_joins(config: ClusterConfig, joining: Sequence[Member]) -> View:
    """Return the view after these nodes have joined one by one, with the planner's moves."""
    ring, slots = config.ring(), {}
    for node in joining:
        change = plan(ring, add=[node])
        slots |= {slot: Slot(1, owner) for slot, owner in change.targets.items()}
        ring = change.after
    return View(slots=slots).with_records(map(record_of, joining))


def seeds_of(view: View) -> list[tuple[str, int]]:
    """Return the addresses that a client gets when it looks up a cluster by name."""
    return [(one.host, one.port) for one in (*serving(view), *view.nodes().values())]


async def open_client(seeds: Sequence[tuple[str, int]], secret: bytes = SECRET) -> AsyncClient:
    session = Session(seeds, client_credentials(client_token(secret)), options=CLIENT_OPTIONS)
    await session.open(30.0)
    return AsyncClient(session)
