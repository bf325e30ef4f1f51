"""The options, the start and the output of a benchmark that compares several contestants."""

import argparse
import contextlib
import datetime
import os
import platform
import sys
from collections.abc import Coroutine, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

import uvloop

from benchmarks.harness import report, workloads
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.ray_cluster import own_ray


async def start_all(
    contestants: Sequence[workloads.Contestant],
    space: workloads.Keyspace,
    closing: contextlib.AsyncExitStack,
) -> tuple[list[workloads.Contestant], list[str]]:
    """Start and preload the contestants. Return (those started, a message per skipped one)."""
    started, skipped = [], []
    for contestant in contestants:
        try:
            await contestant.start()
        except workloads.Missing as missing:
            skipped.append(f"{contestant.name} skipped: {missing}")
            continue
        closing.push_async_callback(contestant.close)
        await workloads.load_and_check(contestant, space)
        started.append(contestant)
    return started, skipped


def wanted(name: str, parts: Sequence[str]) -> bool:
    """Return whether `name` matches any filter, or there are no filters.

    A filter matches a substring of the name, or the whole name if it is written as `=NAME`.
    """
    return not parts or any(
        name == part[1:] if part.startswith("=") else part in name for part in parts
    )


def say(words: str) -> None:
    print(words, file=sys.stderr, flush=True)


def machine() -> dict[str, Any]:
    names = ("ray", "uvloop", "msgpack", "redis", "hiredis")
    versions = {}
    for name in names:
        with contextlib.suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    return {
        "when": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "python": platform.python_version(),
        "kernel": platform.release(),
        "cpus": os.cpu_count(),
        "load_before": os.getloadavg()[0],
        "versions": versions,
    }


def options_of(argv: Sequence[str] | None, method: str | None) -> argparse.Namespace:
    parser = parser_for(method)
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds (default 5)")
    parser.add_argument(
        "--seconds", type=float, default=0.4, help="time limit per measurement (default 0.4)"
    )
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        help="run only stores whose name contains this text (=NAME for an exact match); repeatable",
    )
    parser.add_argument(
        "--workload",
        action="append",
        default=[],
        help="run only workloads whose name contains this text; repeatable",
    )
    parser.add_argument("--value-bytes", type=int, default=workloads.VALUE_BYTES)
    parser.add_argument("--json", type=Path, metavar="PATH", help="also save the results as JSON")
    return parser.parse_args(argv)


def told(
    running: Coroutine[Any, Any, tuple[list[dict[str, Any]], list[str]]],
    options: argparse.Namespace,
    baseline: str,
) -> list[dict[str, Any]]:
    """Await the benchmark on a private Ray cluster, then print, save and return its results."""
    facts = machine()
    with own_ray():
        lines, notes = uvloop.run(running)
    facts |= {"load_after": os.getloadavg()[0], "notes": notes}
    facts["settings"] = {name: str(value) for name, value in vars(options).items()}
    loads = f"load average {facts['load_before']:.1f} before, {facts['load_after']:.1f} after"
    report.show(lines, baseline, [f"{facts['cpus']} CPUs, {loads}", *notes])
    if options.json:
        report.save(options.json, lines, facts)
    return lines
