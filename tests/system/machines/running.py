"""Helpers that run clients and observe members while a test injects faults into machines."""

import json
import math
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from tests.system.machines.conftest import Machines
from tests.system.machines.hosts import ROOT

LASTS_S = 12.0
READ_S = 60.0

Said = dict[str, Any]


def wait(condition: Callable[[], Any], timeout_s: float, what: str, each_s: float = 0.5) -> float:
    """Wait until `condition` is true, and return the elapsed seconds."""
    started = time.monotonic()
    while not condition():
        assert time.monotonic() < started + timeout_s, f"waited {timeout_s:g} s for {what}"
        time.sleep(each_s)
    return time.monotonic() - started


def profile(carts: Machines, host: str) -> None:
    """Copy the cluster's profile to `host`, so that clients there can find the cluster."""
    known = carts.head.folder / "home/.dynamo_ray/clusters/carts.json"
    there = carts.hosts[host].folder / "home/.dynamo_ray/clusters"
    there.mkdir(parents=True, exist_ok=True)
    (there / "carts.json").write_text(known.read_text())


# ---- load


def under_load(
    carts: Machines, act: Callable[[], Any], host: str = "head", **load: float
) -> dict[str, Any]:
    """Call `act` while a client runs on `host`, and return the client's results."""
    [result] = all_under_load(carts, act, host, **load)
    return result


def all_under_load(
    carts: Machines,
    act: Callable[[], Any],
    *hosts: str,
    lasts_s: float = LASTS_S,
    workers: int = 1,
    size: int = 0,
) -> list[dict[str, Any]]:
    """Call `act` while a client runs on each of `hosts`, and return the clients' results.

    Each client runs `workers` workers for `lasts_s` seconds, with values of `size` bytes.
    """
    words = f"load {lasts_s} {time.monotonic_ns()} {workers} {size}"
    clients = [start_program(carts, words, host) for host in hosts]
    try:
        for client in clients:
            is_ready(client)
        time.sleep(1.0)
        act()
        results = [json.loads(c.communicate(timeout=lasts_s + READ_S)[0]) for c in clients]
    finally:
        for client in clients:
            end(client)
    print([summary(one) for one in results])
    return results


def summary(result: dict[str, Any]) -> dict[str, Any]:
    """Shorten a client's results for printing."""
    short = {**result, "lost": len(result["lost"]), "p99_ms": p99s(result["took"])}
    del short["took"]
    return short


def p99s(took: list[list[float]], since: float = 0.0, until: float = math.inf) -> list[float]:
    """Return the p99 latencies in ms of the puts and of the gets that began in the time span."""
    took = [one for one in took if since <= one[0] < until]
    columns = (sorted(column) for column in list(zip(*took, strict=True))[1:])
    return [round(1000 * column[len(column) * 99 // 100], 1) for column in columns]


# ---- watching


class Watched:
    """The members' reports about each other. `seen` is filled when the block ends."""

    def __init__(self) -> None:
        self.seen: list[tuple[float, str, Said]] = []

    def first(self, since: float, condition: Callable[[dict[str, Said]], bool]) -> float | None:
        """Return the seconds after `since` until the latest reports met `condition`, or None."""
        last: dict[str, Said] = {}
        for at, member, report in self.seen:
            if at > since and condition(last):
                return 0.0
            last[member] = report
            if at > since and condition(last):
                return round(at - since, 1)
        return 0.0 if condition(last) else None

    def suspicions(self, since: float) -> list[tuple[float, str, str, float]]:
        """Return (delay after `since`, suspecting member, suspected member, duration) tuples.

        A suspicion that never ended is counted up to the last report of any member.
        """
        started: dict[tuple[str, str], float] = {}
        found = []
        for at, member, report in self.seen:
            for who, whom in list(started):
                if who == member and whom not in report["suspected"]:
                    found.append((started.pop((who, whom)), at, who, whom))
            for whom in report["suspected"]:
                started.setdefault((member, whom), at)
        found += [(at, self.seen[-1][0], who, whom) for (who, whom), at in started.items()]
        return [
            (round(at - since, 1), who, whom, round(end - at, 1))
            for at, end, who, whom in sorted(found)
            if at >= since
        ]


@contextmanager
def watched(carts: Machines, host: str = "head") -> Iterator[Watched]:
    """Record the reports of all members from `host` for the duration of the block."""
    found, watch = Watched(), start_program(carts, "watch", host)
    try:
        is_ready(watch)
        yield found
        found.seen = json.loads(watch.communicate(timeout=READ_S)[0])
    finally:
        end(watch)


def all_connected(last: dict[str, Said]) -> bool:
    """Return whether every member is connected to all nodes and suspects none."""
    nodes = {name for name in last if name.startswith("n")}
    return all(
        {member, *report["connected"]} >= nodes and not report["suspected"]
        for member, report in last.items()
    )


def no_hints(last: dict[str, Said]) -> bool:
    """Return whether no member holds hints."""
    return not any(report["hints"] for report in last.values())


# ---- helper programs on hosts


def start_program(carts: Machines, words: str, host: str) -> subprocess.Popen[str]:
    """Start `python -m tests.system.machines.WORDS` on `host`."""
    line = f"cd {ROOT} && exec python -m tests.system.machines.{words}"
    command = carts.hosts[host].command(line)
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)


def is_ready(program: subprocess.Popen[str]) -> None:
    """Wait until the program prints "ready"."""
    assert program.stdout is not None
    assert program.stdout.readline() == "ready\n"


def end(program: subprocess.Popen[str]) -> None:
    """Kill the program if it is still running, and reap it."""
    program.kill()
    program.communicate()
