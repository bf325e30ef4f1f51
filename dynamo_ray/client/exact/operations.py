"""Builds the requests and parses the replies of a client's linearizable operations."""

from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

from dynamo_ray.client.arguments import Columns
from dynamo_ray.client.results import ExactFound
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.failover import Request
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.operations import Driver, GetOperations, OperationKind
from dynamo_ray.client.transport.reply_errors import MAYBE_APPLIED, error_of_key, error_of_request
from dynamo_ray.core.client.exact import (
    MAX_KEYS,
    OUTCOME_UNKNOWN,
    ExactClient,
    is_id_refused,
    read_request,
    usable_ms_in,
)
from dynamo_ray.core.client.ids import CLIENT_BYTES
from dynamo_ray.core.client.window import KEY_WEIGHT
from dynamo_ray.core.messages.exact import ClientExact, ExactDone
from dynamo_ray.core.messages.messages import Failure, Refused
from dynamo_ray.errors import DynamoError, OperationTimeoutError
from dynamo_ray.process import runtime

# One exact key costs the nodes as much as this many ordinary keys, so requests have fewer keys.
EXACT_KEY_COST = 8


class ExactResult(NamedTuple):
    outcome: int  # an Outcome, which is 0 for DONE
    version: int
    value: bytes | None
    left_ms: int


new_result = partial(tuple.__new__, ExactResult)  # skips the constructor's Python code


class ForgottenError(OperationTimeoutError):
    """Nodes rejected a write's id as too old to deduplicate. The client retries with a new id."""

    usable_ms = 0
    """The timestamp that the key accepts, or 0 if the nodes did not name one."""


class ExactGets(GetOperations):
    key_weight = EXACT_KEY_COST * KEY_WEIGHT

    def message(self, columns: Columns, options: BatchOptions) -> ClientExact:
        return read_request(columns[0])

    def results(self, reply: ExactDone) -> list[Any]:
        self.measure(reply.values, len(reply.outcomes) - len(reply.failures))
        return _results_of(reply)

    @property
    def max_keys(self) -> int:
        return min(MAX_KEYS, super().max_keys)

    def error_of_request(self, refused: Refused) -> DynamoError:
        quorum = self._settings.n // 2 + 1
        return error_of_request(refused, False, quorum, self._traffic.retry_after_s)


class OpenIds:
    """Reserves `count` write ids during a `with` block. Nodes detect resent writes by these ids."""

    __slots__ = ("_client", "_ids")

    def __init__(self, client: ExactClient, count: int) -> None:
        self._client = client
        self._ids = client.begin(count, runtime.wall_ms())

    def __enter__(self) -> list[bytes]:
        return self._ids

    def __exit__(self, *_: object) -> None:
        self._client.end(self._ids)


class ExactWrites(OperationKind):
    """Sends batches of linearizable writes, each with an id that makes it safe to retry."""

    is_write = True
    key_weight = EXACT_KEY_COST * KEY_WEIGHT

    def __init__(self, traffic: FlowControl, driver: Driver = Request) -> None:
        super().__init__(traffic, driver)
        self.client = ExactClient(runtime.random_bytes(CLIENT_BYTES))
        self.generator = self.client.generator

    def ids(self, count: int, refusals: Iterable[ForgottenError] = ()) -> OpenIds:
        """Reserve ids for `count` writes. Pass the `refusals` of their last ids, if any."""
        self.generator.on_refused([one.usable_ms for one in refusals], runtime.wall_ms())
        return OpenIds(self.client, count)

    def message(self, columns: Columns, options: BatchOptions) -> ClientExact:
        # A write from the fast path has a seventh field, `settled_ms`, which is computed anew.
        return self.client.request(columns[:6], options.request.again)

    @property
    def max_keys(self) -> int:
        return MAX_KEYS

    def results(self, reply: ExactDone) -> list[Any]:
        self.client.on_reply(reply, runtime.wall_ms())
        return _results_of(reply)

    def error_of(self, failure: Failure) -> DynamoError:
        if failure.code in OUTCOME_UNKNOWN:
            # The refusal of a resent write's id has a timestamp in place of the quorum.
            required = failure.required if failure.required <= self._settings.n else 0
            return OperationTimeoutError(
                required, failure.received, True, failure.text, MAYBE_APPLIED
            )
        if is_id_refused(failure):
            error = ForgottenError(0, 0, False, failure.text)
            error.usable_ms = usable_ms_in(failure)
            return error
        return error_of_key(failure, True, self._settings.limits, self._traffic.retry_after_s)

    def error_of_request(self, refused: Refused) -> DynamoError:
        quorum = self._settings.n // 2 + 1
        if refused.code in OUTCOME_UNKNOWN:
            return OperationTimeoutError(quorum, 0, True, refused.text, MAYBE_APPLIED)
        return error_of_request(refused, True, quorum, self._traffic.retry_after_s)


def found_of(result: tuple[int, int, bytes | None, int]) -> ExactFound[Any]:
    """Convert a get's raw (outcome, version, value, ms left) to the public ExactFound."""
    _, version, value, left_ms = result
    return ExactFound(value, version, left_ms / 1000 if left_ms and value is not None else None)


def _results_of(reply: ExactDone) -> list[Any]:
    columns = reply.outcomes, reply.versions, reply.values, reply.left_ms
    return list(map(new_result, zip(*columns, strict=True)))
