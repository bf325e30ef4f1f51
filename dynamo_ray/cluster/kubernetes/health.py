"""The command of the health pod, which is ready only while a storage pod may be evicted."""

import logging
import os
import time
from pathlib import Path

from dynamo_ray.admin.status import statuses_of
from dynamo_ray.cluster.connecting.by_address import arguments_for, status_and_token
from dynamo_ray.cluster.kubernetes import state, storage_set
from dynamo_ray.cluster.kubernetes.api import Api, ApiError
from dynamo_ray.core.membership.pod_updates import waiting_for_partitions
from dynamo_ray.errors import AuthenticationError, DynamoError

READY = Path("/tmp/ready")  # the pod's readiness probe looks at the age of this file
POLL_S = 2.0
_log = logging.getLogger("dynamo_ray.kubernetes")


def main(name: str, address: str, digest: str) -> None:
    """Check the store for ever. A refused token ends the container, which then gets the new one."""
    api, last = Api(retries=0), "the first check is still to come"
    while True:
        problem = problem_of_pods(api, name, address, digest)
        # The statuses of one round are not of one moment, so it takes two good rounds.
        if problem or last:
            READY.unlink(missing_ok=True)
        else:
            READY.touch()
        if problem != last:
            _log.info("%s", problem or "the store is healthy and up to date")
        last = problem
        time.sleep(POLL_S)


def problem_of_pods(api: Api, name: str, address: str, digest: str) -> str:
    """Return why no storage pod may go now, or "". `digest` is that of the expected values."""
    nodes, problem = nodes_and_problem(address)
    # The pods come last, so that a verdict is never older than the news of a pod's end.
    try:
        report, storage = state.read(api, name).report, storage_set.read(api, name)
    except ApiError as error:
        return str(error)
    if storage is None or storage.digest != digest or not storage.is_updated:
        return "not all storage pods are up to date; see the log of the head's pod"
    if not storage.is_ready:
        return "not all storage pods are ready"
    if not problem and (report is None or report.done != digest):  # members may have to restart
        return "the head's pod has yet to apply the values; see its log"
    return problem or wrong_count(nodes, storage.replicas)


def nodes_and_problem(address: str) -> tuple[int, str]:
    """Return the number of the store's nodes, and why it is not healthy, or ""."""
    try:
        status, _ = status_and_token(arguments_for([address], os.environ["DYNAMO_RAY_TOKEN"]))
    except AuthenticationError:
        raise
    except DynamoError as error:
        return 0, str(error)
    found = [problem.text for problem in status.problems]
    found += waiting_for_partitions(statuses_of(status)).values()
    return len(status.nodes), next(iter(found), "")


def wrong_count(nodes: int, replicas: int) -> str:
    return "" if nodes == replicas else f"the store has {nodes} nodes instead of {replicas}"
