"""Times gets and puts compared with Redis, while one server dies, hangs or stalls.

    python -m benchmarks latency_across_failure [--exact] [--only "node hung"] [--svg FILE]
        [--rounds 3] [--headline] [--hangs COUNT]

One blocking client gets a key every 2 ms, and puts it with its context 1 ms later. Each call is
timed from its scheduled start, so a pause also counts for the calls that queue behind it. Each
store holds 10,000 keys of 16 bytes, with values of 100 bytes. Each round starts new servers, and
has a healthy run and a run with each fault. Only one store runs at a time, and its servers are
healthy again before each run. In a run of 8 s, these are the faults:

- A killed server gets SIGKILL after 2 s, and stays dead. That closes its connections, which
  dynamo_ray notices at once.
- A hung server gets SIGSTOP after 2 s, and SIGCONT 3 s later. The hung coordinator is the one that
  the client uses.
- A server that "pauses 100 ms a second" or "runs 10 ms in 50" gets these two signals throughout the
  run.

Percentiles are those of all rounds together. The ratio to the healthy run uses the higher 99.9th
percentile, that of the gets or that of the puts. Lost puts and siblings are counted by reading the
keys back. `--svg` draws the round with the median longest pause.

dynamo_ray has five nodes. Redis has a master, two replicas, and three Sentinels with
`down-after-milliseconds 600`. Its puts wait for one replica, and its client repeats a call that
fails or takes 2 s. Redis loses puts only in some runs with a hung master. Where processes share few
cores, Redis has an advantage while its master lives, because a call passes through fewer of them.

With `--headline`, each store holds a million keys, and gets time to finish its snapshots. The
medians are those of a get and a put with its context, without pauses. With 64 calls in flight, puts
have no context, and Redis is called through Valkey GLIDE, which waits for no replica. The tails
come from the schedule above.

With `--exact`, exact keys on three nodes are compared with three members of etcd. Gets and puts
then alternate 5 ms apart. etcd's election timeout is lowered from 1 s to 600 ms, to match
dynamo_ray's failure detector. After an error, or 600 ms without an answer, etcd's client looks for
the leader every 10 ms and repeats the call.

One hang says little, so `--hangs COUNT` hangs the nodes in turn, COUNT times under each of three
loads. These are the schedule above, the same while another process takes half a core, and one
caller at full speed. The pace is that caller's throughput in its worst quarter of a second, divided
by its throughput just before the hang. After a hang, the node's backlog, its hints and anti-entropy
compete with the caller for the cores.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.harness.arguments import parser_for
from benchmarks.harness.faults import (
    HUNG,
    KILLED,
    PAUSING,
    THROTTLED,
    Fault,
)
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.workloads import Missing
from benchmarks.peers.etcd.members import require_etcd
from benchmarks.peers.redis_servers import require_redis
from benchmarks.questions.latency_across_failure import headline
from benchmarks.questions.latency_across_failure.clusters import dynamo_in, exact_keys_in
from benchmarks.questions.latency_across_failure.etcd import running_etcd
from benchmarks.questions.latency_across_failure.hangs import hang_table, measure_hangs
from benchmarks.questions.latency_across_failure.picture import is_drawn, svg_of
from benchmarks.questions.latency_across_failure.rounds import Starter, measure_round
from benchmarks.questions.latency_across_failure.sentinel import watched_redis
from benchmarks.questions.latency_across_failure.table import Results, summary, table

ALL, TOTAL = (KILLED, HUNG, PAUSING, THROTTLED), (KILLED, HUNG)
# For each store, the kinds of fault by role.
ORDINARY = {
    "dynamo_ray": {"node": ALL, "coordinator": (HUNG,)},
    "Redis": {"master": ALL, "replica": TOTAL},
}
EXACT = {"exact keys": {"node": TOTAL}, "etcd": {"leader": TOTAL, "follower": (KILLED,)}}


def selected(
    kinds_by_store: Mapping[str, Mapping[str, Sequence[str]]], only: Sequence[str]
) -> dict[str, list[Fault]]:
    """Return each store's faults whose row contains one of the texts in `only`."""
    found: dict[str, list[Fault]] = {}
    for name, roles in kinds_by_store.items():
        for fault in (Fault(role, kind) for role, kinds in roles.items() for kind in kinds):
            if any(text in f"{name}, {fault}" for text in only):
                found.setdefault(name, []).append(fault)
    return found


def _stores(folder: Path, is_exact: bool) -> Iterator[tuple[str, Starter]]:
    """Yield the name and the starter of each store that is installed."""
    try:
        if is_exact:
            yield "exact keys", partial(exact_keys_in, folder)
            require_etcd()
            yield "etcd", running_etcd
        else:
            yield "dynamo_ray", partial(dynamo_in, folder)
            yield headline.CLIENT_COORDINATES, partial(dynamo_in, folder, "client")
            require_redis(hiredis=True)
            yield "Redis", watched_redis
    except Missing as missing:
        print(f"skipped {'etcd' if is_exact else 'Redis'}: {missing}")


def _for_headline(name: str, seconds: float) -> dict[str, Any]:
    how = "client" if name == headline.CLIENT_COORDINATES else "server"
    speed = partial(headline.measure_speed, seconds=seconds / 4, how=how)
    return {"stored": headline.STORED, "measure_speed": speed}


def main(argv: Sequence[str] | None = None) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--exact", action="store_true", help="compare exact keys with etcd")
    parser.add_argument(
        "--only", nargs="+", default=[""], metavar="TEXT", help="the rows that contain a TEXT"
    )
    parser.add_argument("--svg", type=Path, metavar="FILE", help="draw the latency over time")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=8, help="length of a run")
    parser.add_argument("--hangs", type=int, metavar="COUNT", help="only hang nodes, COUNT times")
    parser.add_argument("--headline", action="store_true", help="print the README's table")
    options = parser.parse_args(argv)
    if options.headline and (options.exact or options.hangs or options.only != [""]):
        parser.error("--headline chooses its own rows, so leave out --exact, --hangs and --only")
    if options.headline and not find_spec("glide"):
        parser.error("--headline needs a concurrent client for Redis: pip install valkey-glide")
    offered = headline.FAULTS if options.headline else EXACT if options.exact else ORDINARY
    if options.hangs is not None and (options.hangs < 1 or options.seconds < 1):
        parser.error("--hangs needs at least one hang, in a run of at least one second")
    if options.rounds < 1 or options.seconds < 0.1:
        parser.error("a measurement needs at least one round of 0.1 seconds")
    if not (faults := selected(offered, options.only)):
        rows = [f"{name}, {one}" for name, its in selected(offered, [""]).items() for one in its]
        parser.error(f"--only matches none of these rows: {'; '.join(rows)}")
    if options.svg and not any(is_drawn(one) for its in faults.values() for one in its):
        parser.error("--svg needs a row with a killed or hung node, master or leader")
    if options.hangs:
        with own_ray() as folder, (exact_keys_in if options.exact else dynamo_in)(folder) as store:
            hangs = measure_hangs(store, options.hangs, options.seconds)
        print(*hang_table(hangs, options.seconds), sep="\n")
        return
    with own_ray() as folder:
        stores = {name: start for name, start in _stores(folder, options.exact) if name in faults}
        results = {name: Results({one: [] for one in (None, *faults[name])}) for name in stores}
        for number in range(1, options.rounds + 1):
            for name, start in stores.items():
                print(f"round {number} of {options.rounds}: {name}", file=sys.stderr)
                more = _for_headline(name, options.seconds) if options.headline else {}
                measure_round(
                    start, faults[name], options.seconds, results[name], options.exact, **more
                )
    print(*table(results), sep="\n")
    if options.headline:
        print("", *headline.headline_table(results, options.seconds), sep="\n")
    elif not options.exact:
        print("", *summary(results), sep="\n")
    results.pop(headline.CLIENT_COORDINATES, None)  # the picture has two colours
    if options.svg:
        options.svg.write_text(svg_of(results, options.seconds), "utf-8")


if __name__ == "__main__":
    main()
