"""Sends a client's writes to linearizable keys, and retries them without applying any twice."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from dynamo_ray.client.arguments import Key
from dynamo_ray.client.coding import BYTES, Coding
from dynamo_ray.client.exact.operations import ExactResult, ForgottenError, new_result
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.shared_sessions import SharedSession
from dynamo_ray.core.client.exact import ExactWrite
from dynamo_ray.core.messages.exact import Outcome
from dynamo_ray.errors import (
    ConditionFailedError,
    DynamoError,
    NotANumberError,
)
from dynamo_ray.process import runtime

FORGOTTEN_TRIES = 5  # with a new id, after the owners refused the last one

# Takes a time-out; returns the session, the counter of this client's operations, and the options.
Prepare = Callable[[float | None], tuple[SharedSession, Any, BatchOptions]]


class ExactWriter:
    """Sends and retries validated writes of linearizable keys. AsyncExactKeys derives from it."""

    def __init__(self, prepare: Prepare, coding: Coding = BYTES) -> None:
        self._prepare = prepare
        self._coding = coding

    async def _write(
        self, write: ExactWrite, timeout_s: float | None, is_repeated: bool = False
    ) -> ExactResult:
        """Write a linearizable key, and return the outcome.

        `is_repeated` enables retries after a time-out that leaves the outcome unknown.
        """
        shared, in_flight, options = self._prepare(timeout_s)
        options, tries = (
            BatchOptions(options.timeout_s, is_update=True) if is_repeated else options,
            0,
        )
        writes, generator = shared.exact_writes, shared.exact_writes.generator
        result: ExactResult | None = None
        with in_flight:
            while result is None:
                tries += 1
                ids = generator.begin(runtime.wall_ms(), 1)
                row, sender = (*write, *ids), shared.single_requests.sender
                try:
                    # Concurrent writes are batched, so that they share Paxos rounds.
                    is_alone = sender is not None and in_flight.count == 1
                    sent = is_alone and sender.submit((*row, generator.settled_ms), options, True)
                    result = (
                        new_result(await sent)
                        if sent
                        else await writes.add(row, options, in_flight)
                    )
                except ForgottenError as error:
                    if tries >= FORGOTTEN_TRIES:
                        raise
                    generator.on_refused([error.usable_ms], runtime.wall_ms())
                finally:
                    generator.end(ids)
        if result.outcome and (refusal := refusal_of(result, write, write.key)):
            self._coding.decode_error(refusal)
            raise refusal
        return result

    async def _write_all(
        self, writes: Mapping[Key, ExactWrite], timeout_s: float | None
    ) -> list[Any]:
        """Send `writes`, one per linearizable key, and return their results or errors in order."""
        shared, in_flight, options = self._prepare(timeout_s)
        results: dict[Key, Any] = {}
        left, refusals, tries = list(writes), list[ForgottenError](), 0
        with in_flight:
            while left and tries < FORGOTTEN_TRIES:
                with shared.exact_writes.ids(len(left), refusals) as ids:
                    columns = *zip(*[writes[key] for key in left], strict=True), ids
                    outcomes = await shared.exact_writes.many(columns, options)
                results.update(zip(left, outcomes, strict=True))
                refusals = [one for one in outcomes if isinstance(one, ForgottenError)]
                tries += len(refusals) == len(left)  # keys may need ids of different days
                left = [key for key in left if isinstance(results[key], ForgottenError)]
        return [
            refusal_of(one, writes[key], key) or one
            if isinstance(one, ExactResult) and one.outcome
            else one
            for key, one in results.items()
        ]


def refusal_of(result: ExactResult, write: ExactWrite, key: Key) -> DynamoError | None:
    if result.outcome == Outcome.REFUSED:
        return ConditionFailedError(result.version, result.value, write.condition, key)
    if result.outcome == Outcome.NO_NUMBER:
        return NotANumberError(result.version, result.value, key)
    return None
