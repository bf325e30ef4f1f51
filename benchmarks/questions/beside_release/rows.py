"""The rows of the comparison. In each, a lower figure is better."""

from enum import StrEnum


class Row(StrEnum):
    """A figure's name, and after the comma its unit."""

    GET = "median get, µs"
    PUT = "median put with a context, µs"
    GETS = "get with 64 in flight, µs each"
    PUTS = "put with 64 in flight, µs each"
    GET_MANY = "get_many of 1000 keys, ms"
    PUT_MANY = "put_many of 1000 keys, ms"
    HEALTHY_P99 = "healthy p99, ms"
    HEALTHY = "healthy p99.9, ms"
    SNAPSHOT = "p99 during snapshots, ms"
    BACKUP = "p99 during backups, ms"
    KILL = "p99.9 after a kill, ms"
    HANG = "p99.9 in a hang, ms"
    IDLE = "idle processor time, % of a core"
    EMPTY = "memory without keys, MB"
    KEY = "memory of a copy of a key, bytes"
    START = "start until the first answer, s"
    START_CPU = "processor time of start, s"
    RESTART = "restart of a node, s"

    @property
    def subject(self) -> str:
        return self.rpartition(",")[0]
