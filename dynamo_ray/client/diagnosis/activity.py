"""Samples all coordinators at once, and adds up their busiest keys and clients."""

import asyncio
from dataclasses import dataclass
from typing import Any

from dynamo_ray.client.diagnosis.rows import error_of, kind_and_name, plain
from dynamo_ray.client.transport.relaying import relay
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.coordination import activity as recorded
from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.core.heaviest import Heaviest
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.messages.kinds import ACTIVE, ACTIVITY
from dynamo_ray.errors import BadRequestError

MAX_SAMPLING_S = 60.0
ANSWER_S = 2.0
SHOWN_ROWS = 20
THOUSANDTHS = 1000  # rates are summed as integers
ALWAYS_NOTED = (
    'rates are estimated from samples; clients with coordination="client", backups and dumps pass'
    " no coordinator, and are not seen"
)


@dataclass(frozen=True, slots=True)
class KeyActivity:
    """A busy key, and its busiest `client`. `kind` is "ordinary", "exact" or "redis N"."""

    kind: str
    key: bytes
    reads_per_s: float
    writes_per_s: float
    client: ClientName | None


@dataclass(frozen=True, slots=True)
class ClientActivity:
    """A busy client. Its name has `host`, `pid`, `program`, `job`, `actor` and `deployment`."""

    client: ClientName
    reads_per_s: float
    writes_per_s: float


@dataclass(frozen=True, slots=True)
class SlowCall:
    """The slowest of a coordinator's `calls` slow calls in the second of the Unix time `at`.

    `key` is the first of its `keys`, and `operation` is what was done to it. Each node in
    `waited_for` took half of the time or more; an exact write names all owners if that is unknown.
    """

    at: float
    coordinator: str
    took_s: float
    operation: str
    kind: str
    key: bytes
    keys: int
    client: ClientName
    waited_for: list[str]
    calls: int


@dataclass(frozen=True, slots=True)
class Activity:
    """The busiest keys and clients of a sample, and the slow calls of the last day.

    Each key of a batch counts. `keys` and `clients` begin with the busiest, and `slow_calls` with
    the latest. `notes` says what is estimated or was not seen.
    """

    operations_per_s: float
    keys: list[KeyActivity]
    clients: list[ClientActivity]
    slow_calls: list[SlowCall]
    notes: list[str]

    def to_dict(self) -> dict[str, Any]:
        """Return the result as plain values, for JSON."""
        return {"schema": "dynamo_ray.activity/1", **plain(self)}


async def sample_activity(session: Session, for_s: float) -> Activity:
    if for_s > MAX_SAMPLING_S:
        raise BadRequestError(f"for_s is {for_s:g}, which is too long; pass at most 60")
    names, request = sorted(one.name for one in serving(session.view)), (int(1000 * for_s),)
    asking = (relay(session, name, ACTIVITY, request, for_s + ANSWER_S) for name in names)
    replies = dict(zip(names, await asyncio.gather(*asking), strict=True))
    answers = {name: one[1] for name, one in replies.items() if one and one[0] == ACTIVE}
    if not answers:
        raise session.own_fault() or error_of(replies.values(), "no coordinator sent a sample")
    notes = [ALWAYS_NOTED]
    if missing := [name for name in names if name not in answers]:
        notes.append(f"the calls of {', '.join(missing)} are missing, because they sent no sample")
    return _activity(answers, notes)


def _activity(answers: dict[str, list[Any]], notes: list[str]) -> Activity:
    keys, clients, pairs = Heaviest[Any](), Heaviest[Any](), Heaviest[Any]()
    total, slow = 0.0, []
    for name, (took_s, calls, operations, *tallies) in answers.items():
        took_s = max(took_s, 0.001)
        total += operations / took_s
        slow += [_slow_call(name, recorded.SlowCall(*one)) for one in calls]
        for heaviest, rows in zip((keys, clients, pairs), tallies, strict=False):
            for who, counts in rows:
                who = tuple(tuple(one) if isinstance(one, list) else one for one in who)
                heaviest.add(who, [round(THOUSANDTHS * one / took_s) for one in counts])
    busiest = {pair[:2]: ClientName(*pair[2]) for pair, _ in reversed(pairs.rows())}
    return Activity(
        round(total, 1),
        [
            KeyActivity(*kind_and_name(*key), *_rates(*sums), busiest.get(key))
            for key, sums in keys.rows()[:SHOWN_ROWS]
        ],
        [
            ClientActivity(ClientName(*who), *_rates(*its))
            for who, its in clients.rows()[:SHOWN_ROWS]
        ],
        sorted(slow, key=lambda one: -one.at),
        notes,
    )


def _rates(operations: int, writes: int) -> tuple[float, float]:
    return round((operations - writes) / THOUSANDTHS, 1), round(writes / THOUSANDTHS, 1)


def _slow_call(coordinator: str, call: recorded.SlowCall) -> SlowCall:
    return SlowCall(
        call.wall_ms / 1000,
        coordinator,
        round(call.took_s, 4),
        call.operation,
        *kind_and_name(call.is_exact, call.key),
        call.keys,
        ClientName(*call.client),
        list(call.waited_for),
        call.calls,
    )
