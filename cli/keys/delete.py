"""The `delete` command, which deletes one key, or all keys with a prefix."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dynamo_ray.add_ons.rows.records import tables_within
from dynamo_ray.errors import DynamoError, steps
from dynamo_ray.profiles.lookup import other_cluster

from .. import render
from ..add_ons import redis_databases, shared
from ..confirm import confirmed
from ..connect import check_not_empty, chosen, connected
from ..exits import CommandError, Exit, UsageError
from ..options import (
    EXACT,
    IF_VERSION,
    NO_KEY,
    ONE_KEY,
    Change,
    Quorum,
    Target,
    W,
    flag,
    key_bytes,
    option,
)
from . import exact as exactly
from . import other_kinds
from .list_keys import example, key_space, keys_text, no_keys_text
from .put import CONTEXT, condition, context_bytes, warn_of_degraded, written_as_json
from .trace import Output, Traces

if TYPE_CHECKING:
    from dynamo_ray.client.prefix_deletion import PrefixDeletion

SHOWN = 2


@dataclass(frozen=True, slots=True)
class DeleteOptions:
    prefix: str | None = option(
        "Delete all keys that begin with TEXT, after showing how many there are.", metavar="TEXT"
    )
    context: str | None = CONTEXT
    force: bool = flag("Delete the key even if it holds a shared set, dict or flag.")
    w: int | None = W
    if_version: int | None = IF_VERSION


async def delete(
    target: Target,
    quorum: Quorum,
    output: Output,
    change: Change,
    deleting: DeleteOptions,
    key: str | None = ONE_KEY,
    exact: bool = EXACT,
) -> None:
    """Delete KEY. With --context, delete only the values seen by an earlier read.

    With --exact --if-version N, delete the key only if its version is N. With --prefix TEXT, count
    the keys that begin with TEXT, ask for confirmation, and delete them all, along with the records
    of their tables.

    If KEY holds a shared set, dict or flag, fails with exit code 8 unless you add --force.
    With that or with --prefix, it is deleted as by delete_key(), so its items cannot come back.
    """
    options: dict[str, Any]
    context, w, if_version = deleting.context, deleting.w, deleting.if_version
    others = {"--context": context, "--write": w, "--strict": quorum.strict}
    others |= {"--force": deleting.force}
    exactly.check_kind(exact, {"--if-version": if_version}, others)
    if deleting.prefix is not None:
        single_key = {"a KEY": key, "--context": context, "--if-version": if_version}
        single_key |= {"--force": deleting.force or None}
        wrong = [name for name, value in single_key.items() if value is not None]
        if wrong or output.trace:
            raise UsageError(
                f"--prefix cannot be combined with {(*wrong, '--trace')[0]}; omit one of them"
            )
        options = {"timeout_s": quorum.timeout}
        options |= {} if exact else {"w": w, "strict": quorum.strict}
        await _delete_prefix(deleting.prefix, target, change, options, exact, output.as_json)
        return
    if key is None:
        raise UsageError(NO_KEY)
    if change.yes or change.dry_run:
        raise UsageError("--yes and --dry-run need --prefix; omit them to delete a single key")
    if exact:
        options = condition(if_version)
    else:
        options = {"context": context_bytes(context), "w": w, "strict": quorum.strict}
    with Traces(output.trace) as traces:
        async with connected(target) as (client, _):
            is_shown, message = not output.as_json, ""
            checked = shared.Checked()
            if not (exact or deleting.force):
                checked = await shared.check_plain_write(client, key, None, quorum.timeout)
            elif is_shown:
                checked = shared.Checked(
                    await other_kinds.has_value(client, key, exact, quorum.timeout)
                )
            traced, written = client.with_options(trace=traces.callback), None
            if deleting.force and context is None:
                terms = {"w": w, "strict": quorum.strict, "timeout_s": quorum.timeout}
                written = await shared.delete_if_shared(traced, key_bytes(key), terms)
            space = key_space(traced, exact)
            async with exactly.explaining_refusal(client, key, quorum.timeout, output.as_json):
                written = (
                    written
                    if written is not None
                    else await space.delete(key_bytes(key), timeout_s=quorum.timeout, **options)
                )
            if is_shown:
                name = render.quoted(key)
                message = (
                    f"{name} held nothing" if checked.was_there is False else f"deleted {name}"
                )
                message += await other_kinds.of_key(client, key, exact, quorum.timeout)
        traces.report(message, key, written_as_json(written, exact), output.as_json)
        if not exact and written.degraded:
            warn_of_degraded()
        else:
            checked.warn()


async def _delete_prefix(
    prefix: str, target: Target, change: Change, options: dict[str, Any], exact: bool, as_json: bool
) -> None:
    """List the keys that start with `prefix`, ask for confirmation, and delete the listed keys.

    `options` are passed to the client's `with_options`. Raises CommandError if some deletes fail.
    """
    from dynamo_ray.client.prefix_deletion import BATCH_KEYS, PrefixDeletion

    check_not_empty(target)
    if not change.dry_run:
        chosen(target).check_may_change()
    async with connected(target) as connection:
        connection.announce()
        listed = connection.client.session.cluster_id
        space, found, tables = key_space(connection.client, exact), [], []
        with render.Progress("looking", 0) as progress:
            async for key in space.keys(key_bytes(prefix), timeout_s=options["timeout_s"]):
                found.append(key)
                if len(found) % BATCH_KEYS == 0:
                    progress.at(0, f"{len(found):,} keys")
        others = await other_kinds.of_prefix(connection.client, prefix, exact)
        client = connection.client.with_options(**options)
        with suppress(DynamoError):  # the plan can do without them
            tables = [] if exact else await tables_within(client, key_bytes(prefix))
    if not found and redis_databases.is_outside_databases(key_bytes(prefix), exact):
        raise UsageError(redis_databases.NOTHING_DELETED)
    failures: dict[bytes, DynamoError] = {}
    if found or tables:
        if found and others:
            kind = "exact" if exact else "ordinary"
            render.log(f"note: this deletes only {kind} keys{others}", "yellow")
        plan = f"delete {keys_text(prefix, exact, len(found))}"
        plan += f": {_sample(found)}" if found else ""
        plan += f"; drop the table{'s' * (len(tables) > 1)} {_sample(tables)}" if tables else ""
        if not confirmed(change, plan):
            return
        # Reconnect, because the user may have taken a long time to confirm.
        async with connected(target) as connection:
            if connection.client.session.cluster_id != listed:
                raise other_cluster(connection.client.session.config.name)
            space = key_space(connection.client.with_options(**options), exact)
            deletion = PrefixDeletion(space, key_bytes(prefix))
            await _delete(deletion, found)
            failures = deletion.failures
    deleted = len(found) - len(failures)
    if as_json:
        fields = {**render.named("prefix", key_bytes(prefix)), "deleted": deleted}
        render.show_result("delete/1", **fields, failed=len(failures))
    elif found:
        render.log(f"deleted {keys_text(prefix, exact, deleted)}")
    if not found and (others or not as_json):
        render.log(no_keys_text(prefix, exact, others))
    if failures:
        key, error = next(iter(failures.items()))
        named = render.quoted(key.decode(errors="surrogateescape"))
        raise CommandError(
            Exit.FAILED,
            f"{len(failures):,} keys were not deleted (for example {named}: {error}); "
            "run the same command again to retry",
        )


def _sample(found: Sequence[bytes]) -> str:
    ends = [*found[:SHOWN], *found[SHOWN:][-1:]]
    some = [*map(example, ends)]
    return ", ".join(some) if len(found) <= SHOWN + 1 else f"{', '.join(some[:-1])}, … {some[-1]}"


async def _delete(deletion: PrefixDeletion, found: Sequence[bytes]) -> None:
    from dynamo_ray.client.prefix_deletion import BATCH_KEYS

    with render.Progress("deleting", len(found)) as progress, steps.reported():
        try:
            for at in range(0, len(found), BATCH_KEYS):
                await deletion.delete(found[at : at + BATCH_KEYS])
                progress.at(at, f"{at:,} keys")
            await deletion.finish()
        except asyncio.CancelledError:
            raise CommandError(
                Exit.INTERRUPTED,
                f"the deletion was interrupted after {deletion.deleted:,} of {len(found):,} keys; "
                "run the same command again to delete the rest",
            ) from None
    if deletion.degraded:
        warn_of_degraded(f"{deletion.degraded:,} of the deletes")
