"""Times a cluster's recoveries, beside the time in which Redis fills an empty replica.

    python -m benchmarks recovery_time [--keys N] [--pairs N] [--exact]

Three nodes with default settings run on Ray. A recovery ends when the cluster is healthy and the
node has all its keys. The run fails if a sample of the values is wrong afterwards.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from benchmarks.harness.arguments import count
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.questions.recovery_time.keyspace import redis_fill_s
from benchmarks.questions.recovery_time.steps import Recoveries
from benchmarks.questions.recovery_time.table import HEAD, Stopwatch


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=count, default=1_000_000)
    parser.add_argument("--pairs", type=count, help="a client's gets and puts a second meanwhile")
    parser.add_argument("--exact", action="store_true", help="use exact keys")
    options = parser.parse_args(argv)
    redis_s = redis_fill_s(options.keys)
    print(
        f"Redis fills a replica with {options.keys:,} keys in {redis_s:.1f} s.\n\n{HEAD}",
        flush=True,
    )
    with own_ray() as folder:
        Recoveries(folder, options.keys, options.exact, options.pairs, Stopwatch(redis_s)).run()


if __name__ == "__main__":
    main(sys.argv[1:])
