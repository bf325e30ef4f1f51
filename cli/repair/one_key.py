"""Compares the values that a backup and a cluster have for the key of `backup restore --key`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, NamedTuple

from .. import render
from ..add_ons import redis_databases, shared
from ..connect import connected
from ..exits import CommandError, Exit
from ..options import Target, key_bytes

if TYPE_CHECKING:
    from dynamo_ray.admin.backup import Backup

WIDTH = 200  # of a value's preview
ORDINARY, EXACT = "ordinary", "exact"
Values = dict[str, list[shared.Shown]]  # by the kind of key, since a name can be of both


class Compared(NamedTuple):
    now: Values
    saved: Values

    def show(self, key: str) -> None:
        for kind, saved in self.saved.items():
            render.log(f"the {kind} key {render.quoted(key)}")
            for label, values in ("now", self.now[kind]), ("in the backup", saved):
                for text in [*map(_described, values)] or ["no value"]:
                    render.log(f"  {label + ':':<15}{text}")

    def as_json(self) -> dict[str, Any]:
        return {
            kind: {"now": _as_json(kind, self.now[kind]), "backup": _as_json(kind, saved)}
            for kind, saved in self.saved.items()
        }


async def saved_values(folder: Any, backup: Backup, key: str, db: int | None) -> Values:
    """Return the backup's values of `key`. Raises CommandError if it has none."""
    from dynamo_ray.admin.restore_report import lacking_in
    from dynamo_ray.admin.restore_selection import saved_under
    from dynamo_ray.client.results import shown_at

    state, value = await asyncio.to_thread(saved_under, folder, backup, key_bytes(key), db)
    siblings = shown_at(state, backup.origin.created_ms) if state else ()
    saved = {ORDINARY: shared.shown_values(siblings), EXACT: _exact(value)}
    if not any(saved.values()):
        where = "" if db is None else f" in Redis database {db}"
        raise CommandError(
            Exit.NOT_FOUND,
            f"{backup.name} has no value for the key {render.quoted(key)}{where}, so nothing was"
            f" restored; {lacking_in(backup) or 'check the key, or use another backup'}",
        )
    return {kind: values for kind, values in saved.items() if values}


async def compared(target: Target, key: str, db: int | None, saved: Values) -> Compared:
    stored, now = redis_databases.stored_prefix(db, key), {}
    async with connected(target) as (client, _):
        if ORDINARY in saved:
            now[ORDINARY] = shared.shown_siblings(await client.get(stored))
        if EXACT in saved:
            now[EXACT] = _exact((await client.exact.get(stored)).value)
    return Compared(now, saved)


def _exact(value: bytes | None) -> list[shared.Shown]:
    from dynamo_ray.resolvers import Sibling

    return [] if value is None else [shared.Shown(Sibling(value, 0))]


def _described(one: shared.Shown) -> str:
    what = f"shared {one.type_name}" if one.type_name else render.size(len(one.text))
    return f"{render.value_preview(one.text, WIDTH)} ({what})"


def _as_json(kind: str, values: list[shared.Shown]) -> list[dict[str, Any]]:
    return [render.as_text(one.text) if kind == EXACT else one.as_json() for one in values]
