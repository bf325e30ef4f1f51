"""Chooses the coordinators that a client connects to, in a cluster on several machines.

A client keeps a few connections, whatever the size of the cluster: at least two in its own zone,
and one in each of two other zones. Each client ranks the coordinators differently, which spreads
the clients. A coordinator that cannot be reached is exchanged for another in its zone.

A busy client also connects to the rest of its zone, so that it can route by key (key_routing.py).
Times are monotonic, in seconds.
"""

from collections.abc import Iterable
from hashlib import blake2b
from math import inf
from typing import NamedTuple

from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.pool import CONNECTIONS, serving

OTHER_ZONES = 2
AVOID_S = 60.0  # how long a coordinator that could not be reached ranks last
# A client is busy if it has this many operations a second for each coordinator of its zone. The
# connections of busy clients are therefore bounded by a coordinator's throughput.
BUSY_RATE = 20
KEEP_S = 10.0  # how long a further connection stays open after it was last needed
SAME_DISTANCE_S = 0.0002  # zones whose round trips differ by less count as equally near


class Choice(NamedTuple):
    """The names of the coordinators that a client should connect to.

    `near` lists the preferred coordinators, and `far` the fallbacks. `extra` lists coordinators
    that are used only when the client routes requests by key (key_routing.py).
    """

    near: list[str]
    far: list[str]
    extra: list[str]


class Locality:
    """Chooses a client's coordinators by zone and ping time. `seed` randomises their ranking."""

    def __init__(self, seed: bytes) -> None:
        self.zone = ""
        """The client's zone as of the last `choose`, or the nearest one that can be reached."""
        self._seed = seed
        self._records: dict[str, MemberRecord] = {}
        self._zones: dict[str, list[str]] = {}  # zones and names are in this client's order
        self._zones_at: dict[str, set[str]] = {}  # by host
        self._host = ""
        self._quickest_s: dict[str, float] = {}  # by zone
        self._failed_at: dict[str, float] = {}
        self._needed_at: dict[str, float] = {}
        self._operations, self._counted_from, self._busy_at = 0, -inf, -inf

    def on_view(self, view: View) -> None:
        self._records = {record.name: record for record in serving(view)}
        zones = sorted({record.zone for record in self._records.values()}, key=self._rank)
        self._zones = {zone: [] for zone in zones}
        for name in sorted(self._records, key=self._rank):
            self._zones[self._records[name].zone].append(name)
        self._zones_at = {}
        for record in view.records.values():
            if record.host:
                self._zones_at.setdefault(record.host, set()).add(record.zone)

    def on_connected(self, name: str, own_host: str) -> None:
        """Record a connection to coordinator `name`. `own_host` is the client's address."""
        self._failed_at.pop(name, None)
        self._host = own_host

    def on_unreachable(self, name: str, now: float) -> None:
        self._failed_at[name] = now

    def on_needed(self, name: str, now: float) -> None:
        """Record that a request needs this coordinator, so that a connection to it is kept."""
        self._needed_at[name] = now

    def on_round_trip(self, name: str, took_s: float) -> bool:
        """Record a ping's duration. Return True if the choice of coordinators may change."""
        zone = self._records[name].zone
        is_quickest = took_s < self._quickest_s.get(zone, inf)
        if is_quickest:
            self._quickest_s[zone] = took_s
        return self._failed_at.pop(name, None) is not None or is_quickest

    def on_operations(self, count: int, now: float) -> bool:
        """Track the request rate. Return True when it gets high enough for key-aware routing."""
        if now > self._counted_from + 1:
            self._operations, self._counted_from = 0, now
        self._operations += count
        if self._operations < BUSY_RATE * len(self._zones.get(self.zone, ())):
            return False
        was_busy, self._busy_at = self.is_busy(now), now
        return not was_busy

    def is_busy(self, now: float) -> bool:
        return now < self._busy_at + KEEP_S

    def is_avoided(self, name: str) -> bool:
        return name in self._failed_at

    def choose(self, now: float) -> Choice:
        self._failed_at = self._recent(self._failed_at, now - AVOID_S)
        self._needed_at = self._recent(self._needed_at, now - KEEP_S)
        ranked = {
            zone: sorted(names, key=lambda name: self._failed_at.get(name, -inf))
            for zone, names in self._zones.items()
        }
        failed_at = {zone: self._failed_at.get(names[0], -inf) for zone, names in ranked.items()}
        self.zone = self._nearest([zone for zone in ranked if failed_at[zone] == -inf] or [*ranked])
        own = ranked.pop(self.zone)
        # A zone without a round trip comes first, so that the client measures each zone once.
        others = sorted(ranked, key=lambda zone: (failed_at[zone], self._quickest_s.get(zone, 0)))
        far = [ranked[zone][0] for zone in others[:OTHER_ZONES]]
        near = own[: CONNECTIONS - len(far)]
        return Choice(near, far, [*self._needed_at, *(own if self.is_busy(now) else ())])

    def _nearest(self, zones: list[str]) -> str:
        here = self._zones_at.get(self._host, ())
        zones = [zone for zone in zones if zone in here] or zones
        most_s = min(self._quickest_s.get(zone, inf) for zone in zones) + SAME_DISTANCE_S
        return next(zone for zone in zones if self._quickest_s.get(zone, inf) <= most_s)

    def _recent(self, times: dict[str, float], since: float) -> dict[str, float]:
        return {name: at for name, at in times.items() if at > since and name in self._records}

    def _rank(self, name: str) -> bytes:
        return blake2b(self._seed + name.encode(), digest_size=8).digest()


def are_spread(coordinators: Iterable[MemberRecord]) -> bool:
    """Return whether the coordinators all report their machine, and run on more than one."""
    machines = {record.machine for record in coordinators}
    return len(machines) > 1 and "" not in machines
