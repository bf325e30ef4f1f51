"""Checks that all owners of exact keys agree once the faults have ended, without any read."""

from collections.abc import Collection, Mapping

from dynamo_ray.core.exact.content import decode_content
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.sim.cluster import SimCluster

Acknowledged = Mapping[bytes, Collection[tuple[int | None, bool]]]  # version, and if it has a value


def check_healing(cluster: SimCluster, acknowledged: Acknowledged, limit_s: float) -> list[str]:
    """Run the cluster while it heals, and describe the exact keys that still differ.

    Acknowledged writes must spread by themselves. Other writes may wait for a repair.
    """
    hosts = [host for host in cluster.nodes if host.is_serving and not host.ended]
    keys = list(acknowledged)
    if not cluster.run(limit_s, lambda: not _problems(cluster, keys, acknowledged)):
        return _problems(cluster, keys, acknowledged)
    if _problems(cluster, keys, None):
        for host in hosts:
            if host.node.exact_keys.repairer is not None:
                host.call_inside(
                    host.node.exact_keys.repairer.on_demand, range(cluster.plan.partitions)
                )
        cluster.run(limit_s, lambda: not _problems(cluster, keys, None))
    return [f"after a repair, {text}" for text in _problems(cluster, keys, None)]


def _problems(cluster: SimCluster, keys: list[bytes], only: Acknowledged | None) -> list[str]:
    nodes = {host.name: host.node for host in cluster.nodes if host.is_serving and not host.ended}
    for name, node in nodes.items():
        if node.exact_keys.repairer is not None and (
            count := node.exact_keys.repairer.status()["unhealed"]
        ):
            return [f"{name} still has {count} unhealed partitions"]
    found = []
    for key in keys:
        partition = partition_of(key, cluster.plan.partitions)
        held = {
            name: node.exact.acceptor.register(partition, key)
            for name, node in nodes.items()
            if node.exact is not None and partition in node.exact.acceptor.voting
        }
        contents = {name: decode_content(one.content) for name, one in held.items()}
        shown = {name: (one.shown, one.value) for name, one in contents.items()}
        if len(set(shown.values())) > 1:
            latest = contents[max(held, key=lambda name: held[name].accepted)]
            if only is None or (latest.version, latest.value is not None) in only[key]:
                found.append(f"the owners of {key!r} disagree: {shown}")
    return found
