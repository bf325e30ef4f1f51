"""Names this process, so that `dynamo-ray activity` can tell who calls."""

import os
import sys

from dynamo_ray.actors.ray_cluster.process_state import is_connected
from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.ray_adapter import ray_internals

REPLICA = "SERVE_REPLICA::"  # followed by APPLICATION#DEPLOYMENT#ID


def own_name() -> ClientName:
    job, actor, is_worker = ray_internals.job_and_actor() if is_connected() else ("", "", False)
    deployment = ""
    if actor.startswith(REPLICA):
        deployment, _, actor = actor.removeprefix(REPLICA).rpartition("#")
    program = "" if is_worker or not sys.argv else os.path.basename(sys.argv[0])
    texts = os.uname().nodename, program, job, actor, deployment.replace("#", "/")
    host, *more = (one.encode(errors="replace").decode() for one in texts)
    return ClientName(host, os.getpid(), *more)
