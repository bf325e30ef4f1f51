"""Lists what the benchmark compares: sections of rows, each with a case and its reference."""

from collections.abc import Iterator
from typing import NamedTuple

BLOCKING, ASYNCIO = "blocking", "asyncio"
IN_FLIGHT, TASKS, THREADS = "64 in flight", "1,000 tasks at once", "1,000 calls from 50 threads"
ALONE = (BLOCKING, ASYNCIO)


class Setup(NamedTuple):
    """A cluster with N=3 R=2 W=2, of whose nodes `down` are "hung" or "dead"."""

    nodes: int = 5
    down: int = 0
    fault: str = ""


class Case(NamedTuple):
    """A call from calls.py, with the load and the cluster under which it is timed."""

    call: str
    load: str
    setup: Setup = Setup()
    strict: bool = False
    uses_mean: bool = False  # instead of the median, for calls that are meant to differ in cost
    coordinates: bool = False  # the blocking client is its own coordinator


class Row(NamedTuple):
    """A case, and the case by whose time it is divided, if any."""

    case: Case
    beside: Case | None = None


def _rows(calls: tuple[str, ...], beside: str, loads: tuple[str, ...]) -> list[Row]:
    return [
        Row(Case(call, load), Case(beside, load) if beside else None)
        for load in loads
        for call in calls
    ]


def _with_nodes_down(setup: Setup, loads: tuple[str, ...]) -> Iterator[Row]:
    # Two owners of some keys are down, and strict puts of those keys must fail.
    for strict in (False, True) if setup.down == 1 else (False,):
        for load in loads:
            healthy = Case("put", load, Setup(setup.nodes), strict)
            yield Row(healthy._replace(setup=setup), healthy)
    healthy = Case("get, put with its context", IN_FLIGHT, Setup(setup.nodes))
    yield Row(healthy._replace(setup=setup), healthy)


SECTIONS: dict[str, list[Row]] = {
    "plain": _rows(("put", "get"), "", (*ALONE, IN_FLIGHT)),
    "writes": [
        *_rows(("put with a context", "put with a lifetime", "delete"), "put", ALONE),
        *_rows(("get, put with its context",), "get, put", (IN_FLIGHT,)),
    ],
    "update": _rows(("update", "update of a key with a lifetime"), "get, put", ALONE),
    "hot": [
        *_rows(("Zipf, blind puts",), "uniform, blind puts", (IN_FLIGHT,)),
        *_rows(("Zipf, puts with contexts",), "uniform, puts with contexts", (IN_FLIGHT,)),
    ],
    "shared": [
        *(
            Row(Case(call, load, uses_mean=True), Case("put", load, uses_mean=True))
            for load in ALONE
            for call in ("add to a new set", "add to a set of 1,000")
        ),
        *_rows(("add to a new set",), "put", (TASKS, THREADS)),
    ],
    "exact": [
        Row(Case(call, load, Setup(nodes=3)))
        for load in (*ALONE, IN_FLIGHT)
        for call in ("exact put of a new key", "exact put of an existing key")
    ],
    "large": [
        Row(
            Case(call, load, Setup(nodes=3), coordinates=coordinates),
            Case(f"Redis {call}", BLOCKING),
        )
        for call in ("get of 100 KB", "get of 1 MB", "put of 100 KB", "put of 1 MB")
        for load, coordinates in ((BLOCKING, False), (BLOCKING, True), (ASYNCIO, False))
    ],
    "batches": [
        *(Row(Case("put_many", load), Case("Redis MSET, WAIT 1", BLOCKING)) for load in ALONE),
        *(Row(Case("get_many", load), Case("Redis MGET", BLOCKING)) for load in ALONE),
    ],
    "hung": list(_with_nodes_down(Setup(5, 1, "hung"), (*ALONE, IN_FLIGHT))),
    "dead": list(_with_nodes_down(Setup(5, 1, "dead"), (*ALONE, IN_FLIGHT))),
    "seven": [
        *_with_nodes_down(Setup(7, 2, "dead"), (IN_FLIGHT,)),
        *_with_nodes_down(Setup(7, 2, "hung"), (IN_FLIGHT,)),
    ],
}


def cases_of(rows: list[Row]) -> list[Case]:
    """Return each case that the rows need once, with references next to their cases."""
    return list(dict.fromkeys(case for row in rows for case in (row.beside, row.case) if case))
