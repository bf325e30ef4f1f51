"""The section on clusters that are too large to run whole."""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from benchmarks.questions.throughput_by_machines.cores import Core, Model, new_model
from benchmarks.questions.throughput_by_machines.meters import COORDINATOR, NODE, Measured
from benchmarks.questions.throughput_by_machines.shape import (
    SECRET,
    config_of,
    member_of,
    record_of,
)
from benchmarks.questions.throughput_by_machines.stubs import SharedView, Stub
from benchmarks.questions.throughput_by_machines.trial import Trial, print_head, print_row
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, MemberRecord, Slot, View
from dynamo_ray.core.membership.plan import Plan, plan
from dynamo_ray.core.membership.pool import coordinator_of
from dynamo_ray.core.membership.ring import _first_ring
from dynamo_ray.server.coordinator.server import CoordinatorServer, open_coordinator
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.server.node.server import open_node

SETTLE_S = 1.5
MOVE_S = 0.1  # between two moves of a join


def large(trial: Trial) -> None:
    """Rings and plans of large clusters, and one real member among stubs of all others"""
    print_head("nodes", "partitions", "first ring s", "plan a join s", "a leave s", "largest share")
    joins = {}
    for nodes in trial.sizes(256, 1000):
        config = config_of(nodes)
        _first_ring.cache_clear()
        ring, ring_s = _timed(config.ring)
        joins[config], join_s = _timed(plan, ring, [member_of(nodes)])
        _, leave_s = _timed(plan, joins[config].after, (), [config.members[1].name])
        share = max(Counter(ring.slots).values()) * nodes / len(ring.slots)
        print_row(nodes, ring.partitions, ring_s, join_s, leave_s, share)
    print()
    print_head(
        "nodes",
        "real member",
        "longest stall, ms: at its start",
        "idle",
        "while a node joins",
        "idle, % of a core",
        "lost connections",
    )
    for config, join in joins.items():
        for role in (NODE, COORDINATOR):
            with new_model(trial.seed) as model:
                model.meter = trial.meter(Measured)
                print_row(len(config.members), role, *_among_stubs(model, config, role, join))


def _among_stubs(model: Model, config: ClusterConfig, role: str, join: Plan) -> tuple[float, ...]:
    nodes = [record_of(one) for one in config.members]
    records = [*nodes, *map(_coordinator_beside, nodes)]
    shared = SharedView(View().with_records(records))
    joining = record_of(member_of(len(nodes)))
    # All members connect to a node, but none to a coordinator.
    stubs = {
        model.spawn("stub", record.host, record.zone): Stub(config, record, shared)
        for record in (*(records[1:] if role == NODE else nodes), joining)
    }
    model.gather((core, stub.listen()) for core, stub in stubs.items())
    if role == NODE:
        model.gather((core, stub.follow(nodes[0])) for core, stub in stubs.items())
        model.wait(SETTLE_S)

    core, server = _start(model, config, role, shared.view)
    peers = [peer for one in (server, *stubs.values()) for peer in one.peers.values()]
    model.wait_until(lambda: all(peer.connected for peer in peers), "the connections")
    model.wait(SETTLE_S)
    start = core.usage

    model.reset_usage()
    model.wait(SETTLE_S)
    idle = core.usage

    model.reset_usage()
    moves = [View(slots={slot: Slot(1, owner)}) for slot, owner in join.targets.items()]
    for news in (View().with_records([joining]), *moves):
        shared.learn(news)
        model.gather([(core, _learn(server, news))])
        model.wait(MOVE_S)

    stalls_ms = (1000 * usage.longest_stall_s for usage in (start, idle, core.usage))
    lost = sum(stub.lost_connections for stub in stubs.values())
    return *stalls_ms, 100 * idle.busy_s / SETTLE_S, lost


def _start(model: Model, config: ClusterConfig, role: str, view: View) -> tuple[Core, MemberServer]:
    _first_ring.cache_clear()  # a new process has to compute it
    first = config.members[0]
    host, name = first.machine, coordinator_of(first.name)
    core = model.spawn(role, host, first.zone)
    if role == NODE:
        work = open_node(config, [SECRET], first, f"/{host}", host, view)
    else:
        work = open_coordinator(config, [SECRET], name, host, view, zone=first.zone, machine=host)
    return core, *model.gather([(core, work)])


async def _learn(server: MemberServer, news: View) -> None:
    server.learn(news)
    if isinstance(server, CoordinatorServer) and server._fast_path is not None:
        server._fast_path.lend()  # computes the routes, as the next request would


def _coordinator_beside(node: MemberRecord) -> MemberRecord:
    name, member = coordinator_of(node.name), node.member[::-1]
    return replace(node, role=COORDINATOR_ROLE, name=name, member=member, port=node.port - 1)


def _timed[T](function: Callable[..., T], *arguments: object) -> tuple[T, float]:
    began = time.thread_time()
    return function(*arguments), time.thread_time() - began
