"""The `sim run` and `sim soak` commands, which run the deterministic fault simulator."""

from __future__ import annotations

import time
from dataclasses import asdict, is_dataclass
from typing import TYPE_CHECKING

from .. import render
from ..exits import Exit, UsageError
from ..options import JSON, option

if TYPE_CHECKING:
    from dynamo_ray.sim.soak import Soak


def run(
    seed: int = option("Random seed. The same seed gives the same run.", default=...),
    as_json: bool = JSON,
    workload: str = option(
        "The clients: mixed, exact, shared, waits, first_seen, following, long or dense.",
        default="mixed",
    ),
) -> None:
    """Simulate a cluster under faults, and check the history of its operations for consistency.

    Exits with code 1 on failure. The default --workload, `mixed`, runs several kinds of client.
    The others each test one feature: `exact` (exact keys), `shared` (shared values), `waits`
    (waiting for a key to change), `first_seen` (deduplication) and `following` (adding and
    replacing nodes as machines come and go). `long` simulates minutes, with backups and restores.
    `dense` aims many short faults at writes that are under way.
    """
    from dynamo_ray.sim.runs import run_workload

    result = run_workload(_known(workload), seed)
    if as_json:
        names = "seed ok digest events virtual_seconds writes acknowledged exact faults".split()
        shown = {name: getattr(result, name) for name in names} | {"exact": result.exact._asdict()}
        verdicts = [asdict(v) if is_dataclass(v) else str(v) for v in result.verdicts]
        render.show_result("sim/1", **shown, verdicts=verdicts)
    else:
        render.show(result.report())
    if not result.ok:
        raise SystemExit(Exit.FAILED)


def soak(
    seeds: int = option("Number of seeds.", default=1000, min=1),
    first: int = option("The first seed.", default=0),
    jobs: int = option("Number of parallel worker processes.", "--jobs", "-j", default=2, min=1),
    as_json: bool = JSON,
    workload: str | None = option("Run only this workload of `sim run`, instead of all."),
) -> None:
    """Run many simulations, repeating some to check determinism. Exits with code 1 on failure."""
    from dynamo_ray.sim.runs import WORKLOADS
    from dynamo_ray.sim.soak import soak as run_many

    workloads = list(WORKLOADS) if workload is None else [_known(workload)]

    def draw(found: Soak) -> None:
        rate = found.seeds / max(progress.seconds, 1e-3)
        text = f"{found.seeds:,} of {seeds:,}, {rate:,.1f}/s, {len(found.failed)} failed"
        progress.at(found.seeds, text)

    with render.Progress("seeds", seeds) as progress:
        found = run_many(
            range(first, first + seeds), jobs, draw, clock=time.monotonic, workloads=workloads
        )
    if as_json:
        plain = {"exact": found.exact._asdict(), "failed": [one.seed for one in found.failed]}
        render.show_result("soak/1", ok=found.ok, **(asdict(found) | plain))
    else:
        render.show(found.report())
    if not found.ok:
        raise SystemExit(Exit.FAILED)


def _known(workload: str) -> str:
    from dynamo_ray.sim.runs import WORKLOADS

    if workload not in WORKLOADS:
        raise UsageError(f"there is no workload {workload!r}; choose from {', '.join(WORKLOADS)}")
    return workload
