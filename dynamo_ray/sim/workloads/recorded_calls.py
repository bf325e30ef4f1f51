"""Makes calls of ordinary keys with the public client, and records them for sim/black_box/."""

from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from typing import Any

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.errors import BatchError, DynamoError, OperationTimeoutError
from dynamo_ray.sim.black_box.calls import FAILED, OK, SECOND, UNKNOWN, Calls, Get, Put


class RecordedCalls:
    """Every value is unique, and padded to `value_bytes`. `r` and `w` are the cluster's quorums."""

    def __init__(self, now_us: Callable[[], int], r: int = 2, w: int = 2) -> None:
        self._now_us, self._r, self._w = now_us, r, w
        self.calls = Calls()
        self.numbers = count(1)
        self.value_bytes = 0
        self.contexts: dict[bytes, list[bytes]] = {}
        """The contexts that calls have returned for each key, the latest last."""

    async def read(
        self,
        client: AsyncClient,
        who: str,
        keys: Sequence[bytes],
        r: int | None = None,
        strict: bool = False,
        is_final: bool = False,
    ) -> None:
        client = client.with_options(r=r, strict=strict) if r or strict else client
        now, r = self._now_us(), r or self._r
        gets = [Get(who, key, now, r=r, strict=strict, is_final=is_final) for key in keys]
        self.calls.gets += gets
        call = client.get(keys[0]) if len(keys) == 1 else client.get_many(keys)
        for get, found in await self._results(gets, call):
            get.values = frozenset(found.values)

    async def write(
        self,
        client: AsyncClient,
        who: str,
        keys: Sequence[bytes],
        strict: bool = False,
        is_delete: bool = False,
        context: bytes | None = None,
        ttl_s: float | None = None,
        is_final: bool = False,
    ) -> None:
        client, now = client.with_options(strict=True) if strict else client, self._now_us()
        values = {key: self._new_value() for key in keys}
        puts = [Put(who, key, now, w=self._w, strict=strict, value=None) for key in keys]
        for put in puts:
            put.context, put.is_final = context, is_final
            if not is_delete:
                put.value, put.ttl_us = values[put.key], ttl_us_of(ttl_s)
        self.calls.puts += puts
        call: Awaitable[Any]
        contexts = None if context is None else dict.fromkeys(keys, context)
        if len(keys) > 1 and is_delete:
            call = client.delete_many(keys, contexts=contexts)
        elif len(keys) > 1:
            call = client.put_many(values, contexts=contexts, ttl_s=ttl_s)
        elif is_delete:
            call = client.delete(keys[0], context)
        else:
            call = client.put(keys[0], values[keys[0]], context, ttl_s=ttl_s)
        await self._results(puts, call)

    async def rewrite(self, client: AsyncClient, who: str, key: bytes, is_delete: bool) -> None:
        """Call `update` for a key without a lifetime. That is a get, and a put with its context."""
        # The client shows neither that context nor whether the get was degraded.
        now, context = self._now_us(), b"update %d" % next(self.numbers)
        get = Get(who, key, now, r=self._r, strict=False, degraded=None, returned=context)
        value = None if is_delete else self._new_value()
        put = Put(who, key, now, w=self._w, strict=False, value=value, context=context)

        def resolve(siblings: Sequence[Any]) -> Any:
            get.values = frozenset(one.value for one in siblings)
            return siblings[0].value

        def change(old: bytes | None) -> bytes | None:
            get.values |= set() if old is None else {old}
            get.ended, get.outcome = self._now_us(), OK
            self.calls.gets.append(get)
            return value

        self.calls.puts.append(put)
        await self._results([put], client.update(key, change, resolver=resolve))

    def _new_value(self) -> bytes:
        return (b"%d" % next(self.numbers)).ljust(self.value_bytes)

    async def _results(self, calls: Sequence[Any], call: Awaitable[Any]) -> list[tuple[Any, Any]]:
        """Await a call of one or several keys. Return each key that succeeded, with its result."""
        results: dict[Any, Any]
        try:
            results = await call if len(calls) > 1 else {calls[0].key: await call}
        except BatchError as error:
            results = {**error.results, **error.failures}
        except DynamoError as error:
            results = {one.key: error for one in calls}
        now = self._now_us()
        for one in calls:
            result = results[one.key]
            one.ended, one.outcome = now, outcome_of(result)
            if one.outcome == OK:
                one.returned, one.degraded = result.context, result.degraded
                self.contexts.setdefault(one.key, []).append(result.context)
            else:
                one.error = repr(result)
        return [(one, results[one.key]) for one in calls if one.outcome == OK]


def outcome_of(result: object) -> str:
    if isinstance(result, OperationTimeoutError) and result.maybe_applied:
        return UNKNOWN
    return FAILED if isinstance(result, DynamoError) else OK


def ttl_us_of(ttl_s: float | None) -> int:
    return int((ttl_s or 0) * SECOND)
