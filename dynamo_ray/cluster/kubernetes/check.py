"""The command of `helm test`, which uses the store as an application would."""

import secrets
import time

from dynamo_ray.cluster.connecting import connect
from dynamo_ray.cluster.kubernetes.health import nodes_and_problem, wrong_count
from dynamo_ray.errors import DynamoError

WAIT_S, POLL_S = 240.0, 2.0
TTL_S = 60.0


def main(address: str, replicas: str) -> None:
    """Wait until the store is healthy with `replicas` nodes, then write and read two keys."""
    deadline = time.monotonic() + WAIT_S
    while problem := _problem(address, int(replicas)):
        if time.monotonic() > deadline:
            raise DynamoError(f"{problem}; see `dynamo-ray status`, and the log of the head's pod")
        time.sleep(POLL_S)
    key, value = "dynamo-ray-helm-test", secrets.token_bytes(8)
    with connect(address=address) as client:
        client.put(key, value, ttl_s=TTL_S)
        client.exact.put(key, value, ttl_s=TTL_S)
        if value not in client.get(key).values or client.exact.get(key).value != value:
            raise DynamoError("a read did not return the value just written; run the test again")
    print(f"the store is healthy, and has {replicas} nodes")


def _problem(address: str, replicas: int) -> str:
    nodes, problem = nodes_and_problem(address)
    return problem or wrong_count(nodes, replicas)
