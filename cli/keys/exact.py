"""Commands for exact (linearizable) keys: `add`, `renew`, `wait`, and helpers for `--exact`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from dynamo_ray.errors import ConditionFailedError, OperationTimeoutError

from .. import render
from ..add_ons import redis_databases
from ..connect import connected
from ..exits import CommandError, Exit, UsageError
from ..options import (
    EXACT,
    IF_VERSION,
    JSON,
    KEY,
    TIMEOUT,
    TTL,
    TTL_MAX_S,
    Target,
    argument,
    key_bytes,
    option,
    required,
)
from . import other_kinds

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.client.results import ExactFound


NOTE_AFTER_S = 2.0  # after which `wait` says that it may be waiting for the wrong key
NOT_RENEWED = "set its TTL with `put --ttl`"
NOT_AWAITED = "`wait` cannot watch it, so write it with `put --exact`"
NO_VERSION = "leave out --exact and --if-version for it"
EXACT_KEY = required("KEY", "The exact key, as text.")


def check_kind(
    exact: bool,
    only_exact: Mapping[str, Any],
    only_ordinary: Mapping[str, Any],
    chosen_by: str = "--exact",
) -> None:
    """Check that the command's options are compatible with the --exact flag.

    Both mappings hold option values by option name. Raises UsageError if an `only_exact` option is
    set without --exact, or an `only_ordinary` option is set with it.
    """
    options = (only_ordinary if exact else only_exact).items()
    # An absent option is None or False. Compare by identity, because --if-version may be 0.
    wrong = [name for name, value in options if value is not None and value is not False]
    if wrong and exact:
        raise UsageError(f"{wrong[0]} cannot be combined with {chosen_by}; omit one of them")
    if wrong:
        raise UsageError(f"{wrong[0]} applies only to exact keys; add --exact")


async def add(
    target: Target,
    key: str = KEY,
    amount: int = argument("The number to add; it may be negative.", default=1, metavar="N"),
    ttl: float | None = TTL,
    timeout: float | None = TIMEOUT,
    exact: bool = EXACT,
    as_json: bool = JSON,
) -> None:
    """Increase the counter in the exact key KEY by N, and print the sum.

    A missing key counts as 0. The addition is applied only once, even if the request is retried.
    """
    redis_databases.check_key(key)
    async with connected(target) as (client, _):
        total = await client.exact.add(key_bytes(key), amount, ttl_s=ttl, timeout_s=timeout)
        may_be_new = total == amount and not exact
        if may_be_new and await other_kinds.has_value(client, key, False, timeout):
            name = render.quoted(key)
            render.log(f"note: added to the exact key {name}; the ordinary key is unchanged")
    if as_json:
        render.show_json({**render.named("key", key_bytes(key)), "sum": total})
    else:
        render.show(str(total))


async def renew(
    target: Target,
    key: str = EXACT_KEY,
    ttl: float = required("SECONDS", "The new TTL.", min=0.001, max=TTL_MAX_S),
    if_version: int | None = IF_VERSION,
    timeout: float | None = TIMEOUT,
    exact: bool = EXACT,
    as_json: bool = JSON,
) -> None:
    """Give the exact key KEY a new TTL, and print its new version.

    Exits with code 10 if the key has no value, or if its version does not match --if-version.
    """
    condition = {} if if_version is None else {"if_version": if_version}
    async with connected(target) as (client, _):
        async with explaining_refusal(client, key, timeout, as_json, NOT_RENEWED):
            written = await client.exact.renew(key_bytes(key), ttl, timeout_s=timeout, **condition)
    if as_json:
        fields = {"version": written.version, "done": True}
        render.show_json({**render.named("key", key_bytes(key)), **fields})
    else:
        render.show(str(written.version))


async def wait(
    target: Target,
    key: str = EXACT_KEY,
    after: int = option(
        "The version that you know. With 0, wait until the key has a value.",
        default=0,
        metavar="N",
        min=0,
        max=2**63 - 1,
    ),
    timeout: float | None = option(
        "How long to wait. By default there is no limit.", metavar="SECONDS", min=0.001
    ),
    exact: bool = EXACT,
    as_json: bool = JSON,
) -> None:
    """Wait until the exact key KEY changes, and print its new version.

    The version is 0 if the key was deleted or has expired. If the key does not change within
    --timeout, the exit code is 10.
    """
    async with connected(target) as (client, _):
        noting = asyncio.create_task(_note_other_kinds(client, key, NOTE_AFTER_S))
        try:
            found = await client.exact.wait(key_bytes(key), after=after, timeout_s=timeout)
        except OperationTimeoutError:
            message = f"the exact key {render.quoted(key)} did not change within {timeout:g} s"
            advice = await _instead_of_missing(client, key) or "; use a longer --timeout"
            raise CommandError(Exit.NOT_MET, message + advice) from None
        finally:
            noting.cancel()
        if not found.found:
            await _note_other_kinds(client, key)
    if as_json:
        render.show_json(found_as_json(key_bytes(key), found))
    else:
        render.show(str(found.version))


async def _instead_of_missing(client: AsyncClient, key: str) -> str:
    if await other_kinds.has_value(client, key, True, None) is not False:
        return ""
    return await other_kinds.of_key(client, key, True, None, NOT_AWAITED)


async def _note_other_kinds(client: AsyncClient, key: str, delay_s: float = 0) -> None:
    await asyncio.sleep(delay_s)
    if others := await _instead_of_missing(client, key):
        render.log(f"note: there is no exact key {render.quoted(key)}{others}", "yellow")


@asynccontextmanager
async def explaining_refusal(
    client: AsyncClient, key: str, timeout_s: float | None, as_json: bool, how: str = NO_VERSION
) -> AsyncIterator[None]:
    """If a conditional write in the block is refused, name any other key that may be meant.

    With `as_json`, prints the key's version and value. `how` is the advice for an ordinary key.
    """
    try:
        yield
    except ConditionFailedError as error:
        if as_json:
            render.show_json(
                {**_value_fields(key_bytes(key), error.version, error.value), "done": False}
            )
        if not error.version and (
            others := await other_kinds.of_key(client, key, True, timeout_s, how)
        ):
            message = f"there is no exact key {render.quoted(key)}, so nothing was changed"
            raise CommandError(Exit.NOT_MET, message + others) from error
        raise


def found_as_json(key: bytes, found: ExactFound) -> dict[str, Any]:
    seen = _value_fields(key, found.version, found.value)
    return {**seen, "left_s": found.left_s, "found": found.found}


def _value_fields(key: bytes, version: int, value: bytes | None) -> dict[str, Any]:
    fields = {"value": None} if value is None else render.named("value", value)
    return {**render.named("key", key), **fields, "version": version}


COMMANDS = add, renew, wait
