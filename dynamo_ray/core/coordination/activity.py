"""A coordinator's record of who calls it: samples of keys and clients, and its slow calls."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from dynamo_ray.core.heaviest import Heaviest

SLOW_S = 0.02
MAX_SLOW_CALLS = 200
RECENT_MS, KEPT_MS = 60_000, 24 * 3_600_000
MAX_NAME_CHARS = 200
SENT_ROWS = 100


class ClientName(NamedTuple):
    """A client's process, as it names itself. What is unknown is empty, or 0."""

    host: str = ""
    pid: int = 0
    program: str = ""
    job: str = ""
    actor: str = ""
    deployment: str = ""

    def __str__(self) -> str:
        named = ("job", self.job), ("deployment", self.deployment), ("actor", self.actor)
        parts = [f"{what} {name}" for what, name in named if name]
        pid = f"pid {self.pid}" if self.pid else ""
        process = " ".join(filter(None, (self.host, pid, self.program)))
        return ", ".join([*parts, process or "unknown"])


def client_name_from(fields: Sequence[Any]) -> ClientName:
    """Return the name that a client has sent, without any field that has the wrong type."""
    kept: list[Any] = [
        one if type(one) is type(default) else default
        for one, default in zip(fields, ClientName(), strict=False)
    ]
    return ClientName._make(one[:MAX_NAME_CHARS] if type(one) is str else one for one in kept)


class Sampling:
    """The estimated (operations, writes) of one sampling period: by key, client, and both."""

    def __init__(self) -> None:
        self.operations = 0
        self._keys: Heaviest[tuple[bool, bytes]] = Heaviest()
        self._clients: Heaviest[ClientName] = Heaviest()
        self._pairs: Heaviest[tuple[bool, bytes, ClientName]] = Heaviest()

    def add(self, client: ClientName, key: bytes, is_exact: bool, writes: bool, count: int) -> None:
        amounts = count, count * writes
        self.operations += count
        self._keys.add((is_exact, key), amounts)
        self._clients.add(client, amounts)
        self._pairs.add((is_exact, key, client), amounts)

    def add_listing(self, client: ClientName) -> None:
        """Count a page of a listing as one read, which belongs to no key."""
        self.operations += 1
        self._clients.add(client, (1, 0))

    def fields(self) -> list[Any]:
        tallies: tuple[Heaviest[Any], ...] = self._keys, self._clients, self._pairs
        return [self.operations, *(one.rows()[:SENT_ROWS] for one in tallies)]


class SlowCall(NamedTuple):
    """The slowest call of one second. `calls` is the number of slow calls in that second."""

    wall_ms: int
    took_s: float
    operation: str
    is_exact: bool
    key: bytes  # the first of its `keys`, or a listing's prefix
    keys: int
    client: ClientName
    waited_for: Sequence[str]
    calls: int = 1


class SlowCalls:
    """The slow calls of a day, oldest first. The least slow ones make room, unless they are new."""

    def __init__(self) -> None:
        self._calls: list[SlowCall] = []

    def counts_only(self, wall_ms: int, took_s: float, count: int = 1) -> bool:
        """Count slow calls in their second, if that has a slower one. Else they need `add`."""
        last = self._last_in(wall_ms)
        if last is None or last.took_s < took_s:
            return False
        self._calls[-1] = last._replace(calls=last.calls + count)
        return True

    def add(self, call: SlowCall) -> None:
        if last := self._last_in(call.wall_ms):
            self._calls[-1] = call._replace(calls=last.calls + call.calls)
            return
        calls = self._calls = [*self.recent(call.wall_ms), call]
        if len(calls) > MAX_SLOW_CALLS:
            old = [one for one in calls if one.wall_ms < call.wall_ms - RECENT_MS]
            calls.remove(min(old or calls, key=lambda one: one.took_s))

    def recent(self, wall_ms: int) -> list[SlowCall]:
        return [one for one in self._calls if one.wall_ms > wall_ms - KEPT_MS]

    def _last_in(self, wall_ms: int) -> SlowCall | None:
        is_same = self._calls and self._calls[-1].wall_ms // 1000 == wall_ms // 1000
        return self._calls[-1] if is_same else None
