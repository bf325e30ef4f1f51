"""The operations whose CPU time the benchmarks measure."""

from dataclasses import dataclass

ONCE_S = 1e6  # an anti-entropy interval so long that no repair disturbs a measurement


@dataclass(frozen=True)
class Case:
    """A row of the results: `calls` calls of the operation `verb`, `in_flight` at a time."""

    name: str
    verb: str
    in_flight: int
    calls: int


CASES = (
    Case("a put alone", "put", 1, 600),
    Case("a get alone", "get", 1, 1000),
    Case("a put, 64 in flight", "put", 64, 8000),
    Case("a get, 64 in flight", "get", 64, 16000),
    Case("a key of put_many", "put_many", 1, 10),
    Case("a key of get_many", "get_many", 1, 20),
)

# In these cases one client makes the calls of all, so its batches grow with the cluster.
POOLED = (
    Case("a put, 64 in flight per node, one client", "put", 64, 12_000),
    Case("a get, 64 in flight per node, one client", "get", 64, 24_000),
)
