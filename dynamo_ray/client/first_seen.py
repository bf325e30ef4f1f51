"""The client's side of `exact.first_seen` and `exact.forget_seen` (core/first_seen/).

A set has one exact key that holds its id, and a log whose keys contain that id. Forgetting the set
deletes the id first, so a log that is only partly deleted is never used.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from operator import index
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo_ray import runtime
from dynamo_ray.client.channels import Channel
from dynamo_ray.client.ray_task import current_run
from dynamo_ray.client.reply_errors import error_of_key
from dynamo_ray.client.requesting import ask_channel
from dynamo_ray.client.results import ExactFound
from dynamo_ray.client.rows import Key, key_bytes
from dynamo_ray.client.session import Session
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.core.first_seen.claimants import CALL_BYTES, PROCESS_BYTES, claimant, named_claimant
from dynamo_ray.core.first_seen.segments import digests_that_fit
from dynamo_ray.core.messages.claims import DIGEST_BYTES, MAX_DIGESTS, Claimed, ClientClaim
from dynamo_ray.core.messages.encoding import unknown_kind
from dynamo_ray.core.messages.messages import ALWAYS_REFUSED, Code, Failure, Refused
from dynamo_ray.errors import (
    BadRequestError,
    ConditionFailedError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
    WrongTypeError,
)

if TYPE_CHECKING:
    from dynamo_ray.client.exact import AsyncExactKeys

# Ids sort before logs, so that deleting by prefix removes them first.
ID_PREFIX, LOG_PREFIX = b"dynamo-ray:first-seen:id:", b"dynamo-ray:first-seen:log:"
TIME_OUTS = 5  # how many default time-outs a request may take, with its retries
PAUSE_S = 0.05
DELETE_KEYS = 1000
MAX_UNFINISHED = 10_000
REPEAT = "some keys may have been claimed; repeat the call with the same keys to get its answer"
NO_MAJORITY = "a part of the set's log has no majority of its owners (see `dynamo-ray status`)"
TOO_OLD = "first_seen needs coordinators of a later release; run `dynamo-ray upgrade`"

_PROCESS = runtime.random_bytes(PROCESS_BYTES)


class Call(NamedTuple):
    """The arguments of a call, prepared in the caller's thread, which knows the Ray task."""

    name: bytes
    digests: list[bytes]
    claimant: bytes
    run: object  # equal for a call and its repetition


def prepare_call(keys: Iterable[Any], name: Key, call_id: Key | None) -> Call:
    digests, name = _digests_of(keys), checked_text("name", name)
    if call_id is not None:
        call_id = checked_text("call_id", call_id)
        return Call(name, digests, named_claimant(call_id), call_id)
    run, call = current_run(), runtime.random_bytes(CALL_BYTES)
    task, attempt = run or (runtime.random_bytes(CALL_BYTES), 0)
    return Call(name, digests, claimant(task, attempt, _PROCESS, call), run)


def checked_text(argument: str, given: Any) -> bytes:
    if not isinstance(given, str | bytes):
        raise WrongTypeError(f"{argument} must be str or bytes, not {type(given).__name__}")
    return key_bytes(given)


def _digests_of(keys: Any) -> list[bytes]:
    if isinstance(keys, str | bytes | bytearray | memoryview) or not isinstance(keys, Iterable):
        raise WrongTypeError(f"keys must be an iterable of keys, not {type(keys).__name__}")
    if isinstance(keys, Mapping) or hasattr(keys, "columns"):  # iterating gives the column names
        raise WrongTypeError(
            f"keys must be a sequence, not {type(keys).__name__}; pass one column of the batch"
        )
    # Arrays of Arrow, NumPy and pandas convert their elements much faster than a loop would.
    convert = getattr(keys, "to_pylist", None) or getattr(keys, "tolist", None)
    return list(map(_digest, convert() if convert else keys))


def _digest(key: Any) -> bytes:
    if isinstance(key, str | bytes):
        return blake2b(key_bytes(key) if isinstance(key, str) else key, digest_size=16).digest()
    if isinstance(key, bool) or not hasattr(key, "__index__"):
        raise WrongTypeError(
            f"a key of first_seen must be str, bytes or int, not {type(key).__name__}; convert it,"
            " and filter out nulls first"
        )
    return blake2b(b"%d" % index(key), digest_size=DIGEST_BYTES, person=b"int").digest()


class Unfinished(dict[tuple[bytes, object, bytes], bytes]):
    """The claimants of recently failed calls, so that a repetition gets the keys they claimed."""

    def resume(self, call: Call) -> Call:
        earlier = self.pop(_signature(call), None) if self else None
        return call if earlier is None else call._replace(claimant=earlier)

    def remember(self, call: Call) -> None:
        self[_signature(call)] = call.claimant
        if len(self) > MAX_UNFINISHED:
            del self[next(iter(self))]


def _signature(call: Call) -> tuple[bytes, object, bytes]:
    return call.name, call.run, blake2b(b"".join(call.digests), digest_size=16).digest()


class SeenSet:
    """The requests of one call on a named set. `budget` is the call's overall time limit."""

    def __init__(
        self, exact: AsyncExactKeys, session: Session, name: bytes, budget: TimeBudget
    ) -> None:
        self._exact, self._session, self._budget = exact, session, budget
        self._id_key = ID_PREFIX + name
        if (excess := len(self._id_key) - session.settings.limits.key_bytes) > 0:
            raise BadRequestError(f"the set's name is {excess} bytes too long; use a shorter one")
        self._may_have_claimed = False
        self._logs = b"%b%b:" % (LOG_PREFIX, blake2b(name, digest_size=16).hexdigest().encode())

    async def first_seen(self, call: Call, usual_s: float) -> list[bool]:
        distinct = list(dict.fromkeys(call.digests))
        try:
            flags = await self._claim_in_current_set(call.claimant, distinct, usual_s)
        except (UnavailableError, OverloadedError, OperationTimeoutError, BadRequestError) as error:
            if not self._may_have_claimed:
                raise
            if error.retryable:
                cause = str(error).partition("; ")[0]  # its advice would deny the claim
                raise OperationTimeoutError(0, 0, True, cause, REPEAT) from None
            error.args = (f"{str(error).replace('nothing was applied: ', '')}; {REPEAT}",)
            raise
        if len(distinct) == len(call.digests):
            return list(map(bool, flags))
        unanswered = dict(zip(distinct, flags, strict=True))
        return [bool(unanswered.pop(digest, False)) for digest in call.digests]

    async def forget(self) -> None:
        await self._exact.delete(self._id_key)
        await self._delete_old_logs()

    async def _claim_in_current_set(
        self, claimant: bytes, digests: list[bytes], usual_s: float
    ) -> bytes:
        while True:
            before = await self._read_id()
            if before.value is None:
                before = await self._create_id()
            flags = await self._claim_all(before, claimant, digests, usual_s)
            if (await self._read_id()).version == before.version:
                return flags
            await self._delete_old_logs()  # the set was forgotten meanwhile

    async def _read_id(self) -> ExactFound:
        with self._budget.step() as left_s:
            return await self._exact.get(self._id_key, timeout_s=left_s)

    async def _create_id(self) -> ExactFound:
        found = ExactFound(None, 0)
        while found.value is None:
            id_ = runtime.random_bytes(8).hex().encode()
            try:
                with self._budget.step() as left_s:
                    put = await self._exact.put(self._id_key, id_, if_absent=True, timeout_s=left_s)
                found = ExactFound(id_, put.version)
            except ConditionFailedError:
                found = await self._read_id()
        return found

    async def _delete_old_logs(self) -> None:
        after = None
        while keys := [
            key async for key in self._exact.keys(self._logs, after=after, limit=DELETE_KEYS)
        ]:
            # An id is written before its log, so the listed keys of any other id are garbage.
            current = self._log_of(await self._exact.get(self._id_key))
            await self._exact.delete_many([key for key in keys if not key.startswith(current)])
            after = keys[-1]

    def _log_of(self, id_: ExactFound) -> bytes:
        return b"%b%b:" % (self._logs, id_.value or b"")

    async def _claim_all(
        self, id_: ExactFound, claimant: bytes, digests: list[bytes], usual_s: float
    ) -> bytes:
        step = min(MAX_DIGESTS, digests_that_fit(self._session.settings.limits.value_bytes))
        flags = []
        for at in range(0, len(digests), step):
            some = b"".join(digests[at : at + step])
            request = ClientClaim(self._log_of(id_), id_.version, claimant, some)
            with self._budget.step() as left_s:
                flags.append(await self._claim(request, left_s, usual_s))
        return b"".join(flags)

    async def _claim(self, request: ClientClaim, left_s: float | None, usual_s: float) -> bytes:
        ends_at = runtime.monotonic() + (left_s or TIME_OUTS * usual_s)
        problem, too_old = "no coordinator answered first_seen in time", list[Channel]()
        while (time_s := ends_at - runtime.monotonic()) > PAUSE_S:
            channel = self._coordinator(request.log, too_old)
            reply = channel and await ask_channel(
                self._session, channel, request, time_s if left_s else min(time_s, usual_s)
            )
            if isinstance(reply, Claimed):
                if reply.flags is not None:
                    self._may_have_claimed |= any(reply.flags)
                    return reply.flags
                problem = "the coordinator is still loading the keys that were seen so far"
                if left_s is None:
                    ends_at = runtime.monotonic() + TIME_OUTS * usual_s
                continue
            if channel is not None and isinstance(reply, Refused):
                problem = reply.text or NO_MAJORITY
                self._on_refused(channel, reply, too_old)
            self._may_have_claimed |= channel not in (None, *too_old)
            await asyncio.sleep(PAUSE_S)
        raise OperationTimeoutError(0, 0, True, problem, REPEAT)

    def _on_refused(self, channel: Channel, refusal: Refused, too_old: list[Channel]) -> None:
        if refusal.text == unknown_kind(ClientClaim.KIND):
            too_old.append(channel)
            if len(too_old) >= len(self._session.channels):
                raise BadRequestError(TOO_OLD)
        elif refusal.code in ALWAYS_REFUSED or refusal.code == Code.NO_MEMORY:
            failure = Failure(0, refusal.code, 0, 0, refusal.text)
            raise error_of_key(failure, True, self._session.settings.limits)
        elif refusal.code in (Code.NOT_READY, Code.UNAVAILABLE):  # leaving, or cut off from nodes
            self._session.mark_failed(channel)

    def _coordinator(self, log: bytes, excluded: list[Channel]) -> Channel | None:
        """Return the coordinator that clients prefer for this log, so that only one caches it."""
        channels = self._session.channels
        self._session.ordered()  # lets coordinators that have recovered count as healthy again

        def rank(named: tuple[str, Channel]) -> tuple[bool, bool, bytes]:
            name, channel = named
            order = blake2b(log + name.encode(), digest_size=8).digest()
            return not channel.connected, channels.is_unhealthy(channel), order

        candidates = [named for named in channels.named().items() if named[1] not in excluded]
        return min(candidates, key=rank)[1] if candidates else None
