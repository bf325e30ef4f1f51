"""Works out how many new nodes would relieve a full one, and in which zones.

A key's copies stay in separate zones and on separate machines, so a new node may relieve only some
of the others, or none.
"""

from bisect import bisect_left
from collections.abc import Sequence
from fractions import Fraction
from functools import lru_cache, partial
from typing import NamedTuple

from dynamo_ray.core.membership.claim import shares


class Seat(NamedTuple):
    """A node's zone, machine and weight, which decide its share of the data."""

    zone: str = ""
    machine: str = ""
    weight: float = 1.0


def relieving(own: Seat, seats: Sequence[Seat], copies: int, kept: float) -> tuple[int, list[str]]:
    """Return (count, zones): `count` new nodes in each zone leave `own` under `kept` of its data.

    They also do that for the nodes that own as much for their weight, since those are full too, and
    a write needs several. The count is 0 if no sensible number helps. `seats` includes `own`. If
    they have machines, each new node is on a further one.
    """
    owners = tuple(sorted(one for one in seats if one.weight))
    if own not in owners or len(owners) < copies:
        return 0, []
    before = _loads(owners, copies, (), 0)
    full = [at for at, load in enumerate(before) if load >= before[owners.index(own)]]

    def is_enough(zones: tuple[str, ...], count: int) -> bool:
        after = _loads(owners, copies, zones, count)
        return all(after[at] < min(kept, 1) * before[at] for at in full)

    found = []
    for zones in {(own.zone,), tuple(sorted({owners[at].zone for at in full}))}:
        counts = range(2 * len(owners) // len(zones) + 1)
        if (count := bisect_left(counts, True, key=partial(is_enough, zones))) in counts:
            found.append((count * len(zones), count, [*zones]))
    return min(found)[1:] if found else (0, [])


@lru_cache(maxsize=128)  # a full node asks every second, and `status` for each full node
def _loads(
    owners: tuple[Seat, ...], copies: int, zones: tuple[str, ...], count: int
) -> list[float]:
    """Return each owner's share of the data per weight, after `count` nodes join each zone."""
    has_machines = any(one.machine for one in owners)
    new = (Seat(zone, f"\0{at}" * has_machines) for zone in zones for at in range(count))
    seats = [*owners, *new]
    paths = sorted((one.zone, one.machine, at) for at, one in enumerate(seats))
    weights = [Fraction(seats[at].weight) for *_, at in paths]
    parts = zip(paths, shares(paths, weights, 1, copies), weights, strict=True)
    loads = {path[2]: float(share / weight) for path, share, weight in parts}
    return [loads[at] for at in range(len(owners))]
