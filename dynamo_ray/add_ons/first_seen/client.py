"""The client code of `exact.first_seen` and `exact.forget_seen`, which deduplicate a stream.

`first_seen` sends hashes of the user's keys to a coordinator, which replies which ones are new.
"""

from collections.abc import Iterable, Mapping, Sized
from decimal import Decimal
from hashlib import blake2b
from operator import index
from typing import Any, NamedTuple

from dynamo_ray.add_ons.first_seen.logic.callers import (
    CALL_BYTES,
    PROCESS_BYTES,
    caller,
    named_caller,
)
from dynamo_ray.add_ons.first_seen.logic.keys import ID_PREFIX
from dynamo_ray.add_ons.first_seen.logic.messages import (
    DAMAGED,
    DIGEST_BYTES,
    MAX_DIGESTS,
    MAX_INDEX_BYTES,
    AddKeys,
    KeysAdded,
)
from dynamo_ray.add_ons.first_seen.logic.segments import digests_that_fit
from dynamo_ray.add_ons.first_seen.ray_task import current_run
from dynamo_ray.add_ons.first_seen.stored_sets import DamagedSetError, RawExactKeys, StoredSet
from dynamo_ray.client.arguments import Key, key_bytes, types_of
from dynamo_ray.client.bounds import check_length, read_into, text_bytes
from dynamo_ray.client.results import ExactFound
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.transport.failover import ask_preferred
from dynamo_ray.client.transport.reply_errors import error_of_key
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.client.exact import failures_of
from dynamo_ray.core.messages.messages import ALWAYS_REFUSED, Code, Refused
from dynamo_ray.errors import (
    AuthenticationError,
    BadRequestError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
    WrongTypeError,
    parts_of,
    reword,
)
from dynamo_ray.process import runtime

TIME_OUTS = 5  # how many default time-outs a request may take, with its retries
PAUSE_S = 0.05
MAX_KEYS = MAX_INDEX_BYTES // DIGEST_BYTES  # more than any set holds
KEY_BYTES = 72  # the least memory for a key's digest and its answer
SHORT_KEY = 15  # so long a key takes no more memory than its digest
MAX_UNFINISHED = 10_000
REPEAT = "some keys may have been claimed; repeat the call with the same keys to get its answer"
NO_MAJORITY = "a part of the set's log has no majority of its owners (see `dynamo-ray status`)"
TOO_MANY = "a set of first_seen holds about 100 million keys; spread these over several names"
TOO_MANY_FAILED = (
    f"first_seen has {MAX_UNFINISHED:,} failed calls that were not repeated, and could not"
    " recognise the repetition of another; repeat those with the same keys, or pass call_id"
)


class PreparedCall(NamedTuple):
    """The arguments of a deduplication call (`first_seen`): set name, key hashes and call id."""

    name: bytes
    digests: list[bytes]
    caller: bytes  # computed in the user's thread, where the Ray task can be identified
    run: object  # equal for a call and its repetition


def prepare_call(keys: Iterable[Any], name: Key, call_id: Key | None) -> PreparedCall:
    digests, name = digests_of(keys), checked_text("name", name)
    if call_id is not None:
        call_id = checked_text("call_id", call_id)
        return PreparedCall(name, digests, named_caller(call_id), call_id)
    run, call = current_run(), runtime.random_bytes(CALL_BYTES)
    task, attempt, worker = run or (runtime.random_bytes(CALL_BYTES), 0, b"")
    process = blake2b(worker, digest_size=PROCESS_BYTES).digest()
    return PreparedCall(name, digests, caller(task, attempt, process, call), run)


def checked_text(argument: str, given: Any) -> bytes:
    if not isinstance(given, str | bytes):
        raise WrongTypeError(f"{argument} must be str or bytes, not {type(given).__name__}")
    return key_bytes(given)


def digests_of(keys: Any) -> list[bytes]:
    if isinstance(keys, str | bytes | bytearray | memoryview) or not isinstance(keys, Iterable):
        raise WrongTypeError(f"keys must be an iterable of keys, not {type(keys).__name__}")
    if isinstance(keys, Mapping) or hasattr(keys, "columns"):  # iterating gives the column names
        raise WrongTypeError(
            f"keys must be a sequence, not {type(keys).__name__}; pass one column of the batch"
        )
    if not isinstance(keys, Sized):
        return _digests_of_iterator(keys)
    check_length(keys, KEY_BYTES)
    if isinstance(keys, range) and len(keys) > MAX_KEYS:
        raise BadRequestError(TOO_MANY)
    # Arrays of Arrow, NumPy and pandas convert their elements much faster than a loop would.
    convert = getattr(keys, "to_pylist", None) or getattr(keys, "tolist", None)
    return list(map(_digest, convert() if convert else keys))


def _digests_of_iterator(keys: Iterable[Any]) -> list[bytes]:
    held: list[Any] = []
    unhashed: list[slice] = []

    def add(chunk: list[Any]) -> None:
        # Hashing takes most of the time, so short keys wait until the iterator has proved to end.
        if types_of(chunk) <= {str, bytes, int} and text_bytes(chunk) <= SHORT_KEY * len(chunk):
            unhashed.append(slice(len(held), len(held) + len(chunk)))
            held.extend(chunk)
        else:
            held.extend(map(_digest, chunk))

    read_into(held, keys, KEY_BYTES, add, kept_bytes=lambda _: 0)
    for part in unhashed:
        held[part] = map(_digest, held[part])
    return held


def _digest(key: Any) -> bytes:
    if isinstance(key, str | bytes):
        return blake2b(key_bytes(key) if isinstance(key, str) else key, digest_size=16).digest()
    if isinstance(key, bool) or not hasattr(key, "__index__"):
        raise WrongTypeError(
            f"a key of first_seen must be str, bytes or int, not {type(key).__name__}; convert it,"
            " and filter out nulls first"
        )
    try:
        text = b"%d" % index(key)
    except ValueError:  # Python limits the digits of an int, but not those of a Decimal
        text = str(Decimal(index(key))).encode()
    return blake2b(text, digest_size=DIGEST_BYTES, person=b"int").digest()


class Unfinished:
    """Remembers the ids of failed deduplication (`first_seen`) calls, for their retries to reuse.

    A failed call may already have marked its keys as seen. With a new id, its retry would wrongly
    be told that those keys are duplicates.
    """

    def __init__(self) -> None:
        self._callers: dict[object, list[bytes]] = {}  # several equal calls may have failed
        self._count = 0

    def resume(self, call: PreparedCall) -> PreparedCall:
        """Return `call`, with its earlier id if it has failed. Refuse it if no room is left."""
        signature = _signature(call) if self._count else None
        if signature in self._callers:
            return call._replace(caller=self._take(signature))
        if self._count >= MAX_UNFINISHED and not isinstance(call.run, bytes):
            raise BadRequestError(TOO_MANY_FAILED)
        return call

    def remember(self, call: PreparedCall) -> None:
        if isinstance(call.run, bytes):  # a call_id gives the same caller anyway
            return
        self._callers.setdefault(_signature(call), []).append(call.caller)
        self._count += 1

    def _take(self, signature: object) -> bytes:
        earlier = self._callers[signature].pop(0)
        if not self._callers[signature]:
            del self._callers[signature]
        self._count -= 1
        return earlier


def _signature(call: PreparedCall) -> object:
    # With the process id, forked children do not all resume their parent's call.
    keys = blake2b(b"".join(call.digests), digest_size=16).digest()
    return call.name, call.run, runtime.process_id(), keys


class SeenSet:
    """A handle to a stored deduplication set, for one client call with the time limit `budget`."""

    def __init__(
        self, exact: RawExactKeys, session: Session, name: bytes, budget: TimeBudget
    ) -> None:
        if (excess := len(ID_PREFIX + name) - session.settings.limits.key_bytes) > 0:
            raise BadRequestError(
                f"the set's name is {excess} bytes too long; use a shorter one, or raise the"
                " setting limits.key_bytes"
            )
        self._session, self._budget = session, budget
        self.stored = StoredSet(exact, name, self._budget)
        self._may_have_added = False

    async def first_seen(self, call: PreparedCall, usual_s: float) -> list[bool]:
        distinct = list(dict.fromkeys(call.digests))
        try:
            flags = await self._add_to_current_set(call.caller, distinct, usual_s)
        except (
            UnavailableError,
            OverloadedError,
            OperationTimeoutError,
            BadRequestError,
            AuthenticationError,
        ) as error:
            if not self._may_have_added or isinstance(error, DamagedSetError):
                raise
            cause, advice = parts_of(error)
            if error.retryable or isinstance(error, AuthenticationError):
                raise OperationTimeoutError(0, 0, True, cause, REPEAT) from None
            reword(error, cause, f"{advice}; {REPEAT}" if advice else REPEAT)
            raise
        if len(distinct) == len(call.digests):
            return list(map(bool, flags))
        unanswered = dict(zip(distinct, flags, strict=True))
        return [bool(unanswered.pop(digest, False)) for digest in call.digests]

    async def _add_to_current_set(
        self, caller: bytes, digests: list[bytes], usual_s: float
    ) -> bytes:
        stored, was_forgotten = self.stored, False
        while True:
            id_ = await stored.open()
            try:
                flags = await self._add_all(id_, caller, digests, usual_s)
            except DamagedSetError:
                if await stored.is_current(id_):  # or else the log is being deleted
                    if await stored.accept_rollback(id_):
                        continue
                    raise
            else:
                if await stored.is_current(id_):
                    if was_forgotten:  # this call may have appended to the old log since
                        await stored.delete_old_logs()
                    return flags
            was_forgotten = True

    async def _add_all(
        self, id_: ExactFound, caller: bytes, digests: list[bytes], usual_s: float
    ) -> bytes:
        step = min(MAX_DIGESTS, digests_that_fit(self._session.settings.limits.value_bytes))
        flags = []
        for at in range(0, len(digests), step):
            some = b"".join(digests[at : at + step])
            request = AddKeys(self.stored.log_of(id_), id_.version, caller, some)
            with self._budget.step() as left_s:
                flags.append(await self._add_keys(request, left_s, usual_s))
        return b"".join(flags)

    async def _add_keys(self, request: AddKeys, left_s: float | None, usual_s: float) -> bytes:
        session, ends_at = self._session, runtime.monotonic() + (left_s or TIME_OUTS * usual_s)
        problem = "no coordinator answered first_seen in time"
        while (time_s := ends_at - runtime.monotonic()) > PAUSE_S:
            if (fault := session.own_fault()) and not fault.retryable:
                raise fault
            # All clients ask the same coordinator, so that only one caches the log.
            time_s = time_s if left_s else min(time_s, usual_s)
            reply, may_have_run = await ask_preferred(session, request.log, request, time_s)
            if isinstance(reply, KeysAdded):
                if reply.flags is not None:
                    self._may_have_added |= any(reply.flags)
                    return reply.flags
                problem = "the coordinator is still loading the keys that were seen so far"
                if left_s is None:
                    ends_at = runtime.monotonic() + TIME_OUTS * usual_s
                continue
            if reply == DAMAGED:
                raise DamagedSetError(DAMAGED.text)
            if isinstance(reply, Refused):
                problem = reply.text or NO_MAJORITY
                if reply.code in {*ALWAYS_REFUSED, Code.NO_MEMORY}:
                    raise error_of_key(failures_of(reply, 1)[0], True, session.settings.limits)
            self._may_have_added |= may_have_run
            await runtime.sleep(PAUSE_S)
        raise OperationTimeoutError(0, 0, True, problem, REPEAT)
