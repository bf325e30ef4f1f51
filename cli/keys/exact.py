"""Commands for exact (linearizable) keys: `add`, `renew`, `wait`, and helpers for `--exact`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from dynamo_ray.errors import ConditionFailedError, DynamoError, OperationTimeoutError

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

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.client.results import ExactFound


# Timeout for existence checks whose only purpose is a more helpful message.
PROBE_S = 1.0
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


async def has_value(
    client: AsyncClient, key: str, exact: bool, timeout_s: float | None
) -> bool | None:
    """Return whether `key` has a value, or None if that is unknown. `exact` is the --exact flag."""
    get: Any = client.exact.get if exact else client.get
    with suppress(DynamoError):
        timeout_s = min(timeout_s or PROBE_S, PROBE_S)
        found = await get(key_bytes(key), timeout_s=timeout_s)
        if found.found or exact or not found.degraded:
            return bool(found.found)
    return None


async def other_kind_advice(
    client: AsyncClient, key: str, exact: bool, timeout_s: float | None
) -> str:
    """Return advice to add or omit --exact if doing so would find the missing `key`, else ""."""
    if not await has_value(client, key, not exact, timeout_s):
        return ""
    if exact:
        return "; there is an ordinary key of that name: leave out --exact for it"
    return "; there is an exact key of that name: add --exact for it"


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
        if may_be_new and await other_kind_advice(client, key, True, timeout):
            name = render.quoted(key)
            render.log(f"note: added to the exact key {name}; the ordinary key is unchanged")
    if as_json:
        render.show_json({**render.named("key", key_bytes(key)), "sum": total})
    else:
        render.show(str(total))


async def renew(
    target: Target,
    key: str = EXACT_KEY,
    ttl: float = required("SECONDS", "The new lifetime.", min=0.001, max=TTL_MAX_S),
    if_version: int | None = IF_VERSION,
    timeout: float | None = TIMEOUT,
    exact: bool = EXACT,
    as_json: bool = JSON,
) -> None:
    """Give the exact key KEY a new lifetime, and print its new version.

    Exits with code 10 if the key has no value, or if its version does not match --if-version.
    """
    condition = {} if if_version is None else {"if_version": if_version}
    async with connected(target) as (client, _):
        with refusal_as_json(key, as_json):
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
        try:
            found = await client.exact.wait(key_bytes(key), after=after, timeout_s=timeout)
        except OperationTimeoutError:
            message = f"the exact key {render.quoted(key)} did not change within {timeout:g} s"
            raise CommandError(Exit.NOT_MET, f"{message}; use a longer --timeout") from None
    if as_json:
        render.show_json(found_as_json(key_bytes(key), found))
    else:
        render.show(str(found.version))


@contextmanager
def refusal_as_json(key: str, as_json: bool) -> Iterator[None]:
    """If a conditional write in the block is refused, print the key's version and value as JSON.

    Prints only if `as_json` is true. The ConditionFailedError is always re-raised.
    """
    try:
        yield
    except ConditionFailedError as error:
        if as_json:
            render.show_json(
                {**_value_fields(key_bytes(key), error.version, error.value), "done": False}
            )
        raise


def found_as_json(key: bytes, found: ExactFound) -> dict[str, Any]:
    seen = _value_fields(key, found.version, found.value)
    return {**seen, "left_s": found.left_s, "found": found.found}


def _value_fields(key: bytes, version: int, value: bytes | None) -> dict[str, Any]:
    fields = {"value": None} if value is None else render.named("value", value)
    return {**render.named("key", key), **fields, "version": version}


COMMANDS = add, renew, wait
