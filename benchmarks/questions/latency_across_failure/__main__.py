"""Times a get and then a put with its context beside Redis, while one server dies, hangs or stalls.

    python -m benchmarks latency_across_failure [--exact] [--only "node hung"] [--svg FILE]
        [--rounds 3] [--headline]

With `--exact`, it compares gets and puts of exact keys with etcd instead. With `--hangs COUNT`,
it reports the worst of many hung nodes, and the pace meanwhile. `--headline` prints the README's
table, for which each store holds a million keys.

Each round starts new servers, and has a healthy run and a run with each fault. A killed server gets
SIGKILL a quarter of the way through a run, and stays dead. The other faults use SIGSTOP and
SIGCONT. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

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
from benchmarks.questions.latency_across_failure.table import Results, table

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
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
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
    if options.headline:
        print(*headline.headline_table(results), "", sep="\n")
    print(*table(results), sep="\n")
    results.pop(headline.CLIENT_COORDINATES, None)  # the picture has two colours
    if options.svg:
        options.svg.write_text(svg_of(results, options.seconds), "utf-8")


if __name__ == "__main__":
    main()
