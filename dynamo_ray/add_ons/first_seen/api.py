"""The client's deduplication API: `client.exact.first_seen` and `forget_seen`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from dynamo_ray.add_ons.first_seen.client import (
    PreparedCall,
    SeenSet,
    Unfinished,
    checked_text,
    prepare_call,
)
from dynamo_ray.add_ons.first_seen.stored_sets import RawExactKeys
from dynamo_ray.client.arguments import Key
from dynamo_ray.client.blocking.methods import BlockingMethods, documented_like, wraps_async
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.shared_sessions import SharedSession
from dynamo_ray.core.client.timeouts import overall_s


class AsyncFirstSeen:
    _prepare: Callable[[float | None], tuple[SharedSession, Any, BatchOptions]]

    @property
    def _raw(self) -> RawExactKeys:
        raise NotImplementedError

    async def first_seen(
        self,
        keys: Iterable[Key | int],
        *,
        name: Key = "default",
        call_id: Key | None = None,
        timeout_s: float | None = None,
    ) -> list[bool]:
        """Add `keys` to the deduplication set `name`, and return for each key whether it was new.

        Keys are str, bytes or int of any length. If several calls pass the same new key, exactly
        one gets True. Within a call, only a key's first occurrence can get True. A rerun of a Ray
        task, or a call repeated with the same `call_id`, gets True for the same keys as before.

        Without `call_id`, raises BadRequestError where a rerun could not be recognised: in Ray
        Data, nested tasks, async actors, and a task's own threads and subprocesses.

        Also raises the errors of `put`. A call that fails may have added some keys. If this client
        repeats the call with the same `keys`, those added keys are still reported as new.
        """
        return await self._first_seen(prepare_call(keys, name, call_id), timeout_s)

    async def _first_seen(self, call: PreparedCall, timeout_s: float | None) -> list[bool]:
        shared, in_flight, options = self._prepare(timeout_s)
        if not call.digests:
            return []
        budget = TimeBudget.of(overall_s(options.timeout_s))
        unfinished = shared.add_on_state.setdefault(Unfinished, Unfinished())
        call = unfinished.resume(call)
        try:
            with in_flight:
                seen = SeenSet(self._raw, shared.session, call.name, budget)
                return await seen.first_seen(call, options.timeout_s)
        except BaseException:
            unfinished.remember(call)
            raise

    async def forget_seen(self, name: Key = "default", *, timeout_s: float | None = None) -> None:
        """Empty the deduplication set `name`, which `first_seen` fills, and free its memory.

        Sends several requests, each limited to `timeout_s`. Can fail like `put`; if so, call again.
        """
        shared, _, _ = self._prepare(timeout_s)
        exact = self._raw._with_timeout(timeout_s)
        seen = SeenSet(exact, shared.session, checked_text("name", name), TimeBudget(None))
        await seen.stored.forget()


class FirstSeen(BlockingMethods):
    @documented_like(AsyncFirstSeen.first_seen)
    def first_seen(
        self,
        keys: Iterable[Key | int],
        *,
        name: Key = "default",
        call_id: Key | None = None,
        timeout_s: float | None = None,
    ) -> list[bool]:
        call = prepare_call(keys, name, call_id)
        flags: list[bool] = self._run(lambda exact: exact._first_seen(call, timeout_s), timeout_s)
        return flags

    @wraps_async(AsyncFirstSeen.forget_seen)
    def forget_seen(self, name: Key = "default", **options: Any) -> Any:
        return self._call(AsyncFirstSeen.forget_seen, name, **options)
