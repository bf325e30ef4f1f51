"""The `ready` command, which is a readiness probe for a pod."""

from .. import render
from ..exits import Exit
from ..options import JSON


def ready(as_json: bool = JSON) -> None:
    """Check whether this machine is ready, as a probe for Kubernetes.

    Exits with code 9 until all clusters in this machine's Ray have their data and votes, and again
    if a node here loses them. Without a cluster, it is enough that Ray runs.
    """
    from dynamo_ray.monitor.ready import check

    is_ready, problem = verdict = check()
    if as_json:
        render.show_result("ready/1", ready=is_ready, problem=problem)
    else:
        render.show(str(verdict))
    if not is_ready:
        raise SystemExit(Exit.DEGRADED)
