"""Collects a member's log files from all machines. This works even if the member is dead."""

from typing import NamedTuple

from dynamo_ray import actors
from dynamo_ray.actors.member_logs import MAX_PROCESSES, MachineLogs, ProcessLog, read
from dynamo_ray.profiles.lookup import other_cluster


class Logs(NamedTuple):
    """The logs of all processes that have run a member, oldest first."""

    processes: list[ProcessLog]
    members: list[str]  # all that have logs
    unanswered: int  # the number of Ray nodes that could not be searched


def local_logs(cluster: str, member: str, temp_dir: str) -> Logs:
    """Return a member's logs from a single-machine Ray cluster, which need not be running."""
    return _merged([read(cluster, member, temp_dir)], 1)


def logs_through_ray(cluster: str, member: str, ray_address: str, cluster_id: str = "") -> Logs:
    """Collect a member's logs from every Ray node, because it may have run on several.

    With `cluster_id`, raises OtherClusterError if another cluster has the name in that Ray.
    """
    from dynamo_ray.actors.ray_cluster.attaching import attach_ray

    attach_ray(ray_address)
    if cluster_id and actors.fleet.lookup.ids_on_roster(cluster) - {cluster_id}:
        raise other_cluster(cluster)
    asked = len(actors.placement.alive_ids())
    return _merged(actors.placement.do_on_each(read, cluster, member), asked)


def _merged(answers: list[MachineLogs], asked: int) -> Logs:
    # Ray nodes on the same machine report the same files.
    processes = {one.path: one for answer in answers for one in answer.processes}
    members = sorted({name for answer in answers for name in answer.members})
    return Logs(sorted(processes.values())[-MAX_PROCESSES:], members, max(0, asked - len(answers)))
