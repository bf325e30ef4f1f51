"""Keeps the commands and imports that earlier releases documented working.

It does not use the hook of dynamo_ray, because `--against` imports this package with old releases.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

from benchmarks import catalog

RENAMED = {
    "callers": "thread_and_task_speed",
    "exact": "exact_key_speed",
    "expiry": "expiry_pace",
    "failover": "latency_across_failure",
    "first_seen": "first_seen_speed",
    "floor": "speed_beside_peers",
    "gossip": "gossip_rounds",
    "langgraph_savers": "langgraph_speed",
    "machines": "throughput_by_machines",
    "metrics": "cpu_beside_checkout",
    "moves": "membership_change_cost",
    "objects": "object_codec_cost",
    "overload": "hedging_under_overload",
    "prefixes": "prefix_search_time",
    "processor": "cpu_per_operation",
    "ratios": "call_cost",
    "recovery": "recovery_time",
    "redis_port": "redis_port_speed",
    "scaling": "cpu_by_cluster_size",
    "sessions": "session_memory",
    "shared_values": "shared_set_speed",
    "storage": "storage_cost",
    "waiting": "waiter_cost",
    "watching": "monitoring_cost",
}
# Deleted benchmarks, and the command that now measures their subject.
REPLACED = {
    "entropy": "recovery_time",
    "healing": "recovery_time",
    "joining": "recovery_time --pairs 500",
    "upkeep": "recovery_time",
}
COMMANDS = RENAMED | REPLACED
MODULES = {old: catalog.module_of(command.split()[0]) for old, command in COMMANDS.items()}
MODULES["workloads"] = "benchmarks.harness.workloads"


def run(old: str, *arguments: str) -> None:
    """Run the benchmark that an old name stands for."""
    if old in REPLACED:
        print(
            f"{old} was replaced; running `python -m benchmarks {REPLACED[old]}`", file=sys.stderr
        )
    catalog.run(*COMMANDS[old].split(), *arguments)


class Moved(MetaPathFinder, Loader):
    """An import hook that redirects `benchmarks.OLD_NAME` to the current module."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, old = name.partition(".")
        is_moved = package == "benchmarks" and old in MODULES
        return ModuleSpec(name, self, origin=__file__) if is_moved else None

    def get_code(self, name: str) -> CodeType | None:
        """Return the code that `python -m benchmarks.OLD_NAME` runs."""
        old = name.partition(".")[2]
        source = f"import sys; from benchmarks import moved; moved.run({old!r}, *sys.argv[1:])"
        return compile(source, name, "exec") if old in COMMANDS else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(MODULES[module.__name__.partition(".")[2]])


def remember() -> None:
    """Put the hook first, or a folder with only a stale __pycache__ would pass for a package."""
    sys.meta_path.insert(0, Moved())
