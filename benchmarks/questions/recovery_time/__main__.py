"""Times a cluster's recoveries, compared with the time in which Redis fills an empty replica.

    python -m benchmarks recovery_time [--keys N] [--pairs N] [--exact]

Three nodes with default settings run on Ray, so each holds all keys. Keys have 16 bytes, and values
200 bytes. Each recovery runs once, and ends when the cluster is healthy and the node has all its
keys. The run fails if a sample of the values is wrong afterwards. Redis' time is the median of
three full syncs, without a log.

In the catch-up, a node has hung while the last tenth of the keys was written. The restore goes into
a new cluster. With `--exact`, the keys have no TTL, and the empty cluster saves the restore a read
of each. Extra memory is the most that a node or this process takes during a recovery. For a node
that gains data, it is counted from the node's size afterwards.

With `--pairs N`, a client gets a key and puts it with its context N times a second meanwhile, timed
from the scheduled start. Its latency includes the effect of the benchmark's own requests for the
status. Recoveries give way to clients, so they then take longer.
"""

import sys
from collections.abc import Sequence

from benchmarks.harness.arguments import count, parser_for
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.report import markdown
from benchmarks.questions.recovery_time.keyspace import redis_fill_s
from benchmarks.questions.recovery_time.steps import Recoveries
from benchmarks.questions.recovery_time.table import CLIENT_HEADS, HEADS, Stopwatch


def main(argv: Sequence[str]) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--keys", type=count, default=1_000_000)
    parser.add_argument("--pairs", type=count, help="a client's gets and puts a second meanwhile")
    parser.add_argument("--exact", action="store_true", help="use exact keys")
    options = parser.parse_args(argv)
    redis_s = redis_fill_s(options.keys)
    print(f"Redis fills a replica with {options.keys:,} keys in {redis_s:.1f} s.\n")
    print(*markdown(HEADS + CLIENT_HEADS if options.pairs else HEADS, []), sep="\n", flush=True)
    with own_ray() as folder:
        Recoveries(folder, options.keys, options.exact, options.pairs, Stopwatch(redis_s)).run()


if __name__ == "__main__":
    main(sys.argv[1:])
