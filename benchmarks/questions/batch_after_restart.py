"""Times a `put_many` just after the restart of a node that has missed writes to all its keys.

    python -m benchmarks batch_after_restart [--keys 30000] [--restarts 6]

Three nodes take turns. Each time is compared with that of the same call on the healthy cluster just
before. All options are the defaults, and a failed write ends the benchmark.
"""

import os
import signal
import time
from collections.abc import Sequence
from statistics import median

import dynamo_ray
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.retries import until

SUSPECT_S, LIMIT_S = 3, 120


def _write_s(client: dynamo_ray.Client, keys: Sequence[str]) -> float:
    began = time.perf_counter()
    client.put_many(dict.fromkeys(keys, b"value"))
    return time.perf_counter() - began


def _all_owners_answer(client: dynamo_ray.Client) -> bool:
    try:
        client.get("probe", r=3, strict=True)
    except dynamo_ray.DynamoError:
        return False
    return True


def slowdown(cluster: dynamo_ray.Cluster, keys: Sequence[str], node: int) -> float:
    """Return the batch's time after a restart of the node with this index, beside its usual one."""
    until(lambda: cluster.status().healthy, "a healthy cluster", LIMIT_S)
    with cluster.connect() as client:
        healthy_s = median(_write_s(client, keys) for _ in range(3))
        pid = cluster.status().nodes[node].pid
        os.kill(pid, signal.SIGSTOP)
        try:
            time.sleep(SUSPECT_S)
            _write_s(client, keys)
        finally:
            os.kill(pid, signal.SIGKILL)
        until(lambda: _all_owners_answer(client), "the node's return", LIMIT_S)
        return _write_s(client, keys) / healthy_s


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--keys", type=int, default=30_000, help="the size of the batch")
    parser.add_argument("--restarts", type=int, default=6, help="the number of measurements")
    options = parser.parse_args()
    keys = [f"feature:{number}" for number in range(options.keys)]
    with (
        own_ray() as folder,
        dynamo_ray.start("batch", nodes=3, data_dir=folder / "d", durability="written") as cluster,
    ):
        ratios = [slowdown(cluster, keys, turn % 3) for turn in range(options.restarts)]
    print(f"after a restart: median {median(ratios):.1f} ×, worst {max(ratios):.1f} × the time")


if __name__ == "__main__":
    main()
