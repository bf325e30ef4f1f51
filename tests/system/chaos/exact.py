"""Exact-key clients that record their operations for the simulator's linearizability checker.

Many writers share a few keys. They run put-if-absent, compare-and-set, additions, deletions, leases
and reads. Times are in seconds of this machine's monotonic clock.
"""

import asyncio
import random
from collections import defaultdict
from itertools import count
from typing import Any

from dynamo_ray.core.messages.exact import Kind, Outcome
from dynamo_ray.errors import (
    ClosedError,
    ConditionFailedError,
    DynamoError,
    NotANumberError,
    OperationTimeoutError,
)
from dynamo_ray.sim.checkers.linearizable import Finding, NoResult, Operation, check_histories
from tests.system.chaos.recording import now_us

KEYS = 6
OPERATIONS_A_KEY = 250  # limits the checker's work
PAUSE_S = 0.01
WORK = 300_000
LEASE_S = 1.0


class ExactRecorder:
    """Runs operations on exact keys and records each with its result."""

    def __init__(self, place: str) -> None:
        self.place = place
        self.history: dict[bytes, list[Operation]] = defaultdict(list)
        self.undecided = 0
        self.going = True
        self._numbers = count(1)

    async def run(self, keys: Any, who: str, workers: int = 2) -> None:
        """Run `workers` concurrent workers on one client's exact keys until `going` is false."""
        await asyncio.gather(*(self._work(keys, f"{who}.{one}") for one in range(workers)))

    def judged(self) -> list[str]:
        """Check the recorded history; return a message for each key that is not linearizable."""
        found = check_histories(self.history, WORK)
        self.undecided = sum(one.finding is Finding.UNDECIDED for one in found.values())
        wrong = {key: one for key, one in found.items() if one.finding is Finding.WRONG}
        return [f"{key.decode()}: {one.text}" for key, one in wrong.items()]

    async def _work(self, keys: Any, who: str) -> None:
        chance = random.Random(who)
        seen: dict[bytes, int] = {}
        while self.going:
            turn = next(self._numbers)
            key = f"{self.place}:{turn % KEYS}:{turn // (KEYS * OPERATIONS_A_KEY)}".encode()
            await self._one(keys, who, key, chance, seen, turn)
            await asyncio.sleep(PAUSE_S)

    async def _one(
        self,
        keys: Any,
        who: str,
        key: bytes,
        chance: random.Random,
        seen: dict[bytes, int],
        turn: int,
    ) -> None:
        kind = chance.choice([Kind.GET, Kind.GET, Kind.PUT, Kind.PUT, Kind.ADD, Kind.DELETE])
        condition = chance.choice([None, 0, seen.get(key)]) if kind in (1, 2) else None
        if kind == Kind.DELETE and condition == 0:
            condition = None
        ttl_s = LEASE_S if kind == Kind.PUT and chance.random() < 0.2 else None
        number = b"%d" % turn
        asked = Operation(
            who,
            kind,
            now_us() / 1e6,
            value={Kind.PUT: number, Kind.ADD: b"1"}.get(kind),
            condition=condition,
            ttl=ttl_s or 0,
        )
        result: dict[str, Any] = {}
        try:
            if kind == Kind.GET:
                found = await keys.get(key)
                result = {"version": found.version, "shown": found.value}
            elif kind == Kind.PUT:
                result = {
                    "version": (
                        await keys.put(key, number, **_when(condition), ttl_s=ttl_s)
                    ).version
                }
            elif kind == Kind.DELETE:
                await keys.delete(key, **_when(condition))
            else:
                result = {"shown": b"%d" % await keys.add(key, 1)}
            result["end"] = Outcome.DONE
        except ConditionFailedError as error:
            result = {"end": Outcome.REFUSED, "version": error.version, "shown": error.value}
        except NotANumberError as error:
            result = {"end": Outcome.NO_NUMBER, "version": error.version, "shown": error.value}
        except DynamoError as error:
            is_open = isinstance(error, OperationTimeoutError) and error.maybe_applied
            is_open = is_open or isinstance(error, ClosedError)
            result = {"end": NoResult.UNKNOWN if is_open else NoResult.NOT_DONE}
        if result["end"] is not NoResult.UNKNOWN:
            result["answered"] = now_us() / 1e6
        if result.get("version") is not None:
            seen[key] = result["version"]
        self.history[key].append(_with(asked, result))


def _when(condition: int | None) -> dict[str, Any]:
    if condition is None:
        return {}
    return {"if_absent": True} if condition == 0 else {"if_version": condition}


def _with(asked: Operation, result: dict[str, Any]) -> Operation:
    given = {name: getattr(asked, name) for name in Operation.__slots__}
    return Operation(**{**given, **result})
