"""Prints shared values (CRDT sets, dicts and flags), and protects them from `put` and `delete`."""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo_ray.errors import DynamoError, WrongTypeError

from .. import render
from ..escaping import json_text
from ..exits import CommandError, Exit
from ..options import key_bytes

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.client.results import Found, Written
    from dynamo_ray.resolvers import Sibling

TYPE_NAMES: dict[type, str] = {frozenset: "set", dict: "dict", bool: "flag"}


class Shown(NamedTuple):
    """One of a key's concurrent values (siblings), decoded for printing if it is a CRDT."""

    sibling: Sibling
    is_shared: bool = False
    type_name: str = ""  # set, dict or flag, if the value is shared and can be read
    contents: Any = None
    problem: str = ""  # why a shared value cannot be read

    @property
    def text(self) -> bytes:
        """The bytes to print: one line of JSON for a CRDT, and otherwise the stored value."""
        if not self.type_name:
            return self.sibling.value
        return json_text(self.contents).encode()

    def as_json(self) -> dict[str, Any]:
        fields = {**render.as_text(self.sibling.value), "wall_ms": self.sibling.wall_ms}
        if self.type_name:
            return {"shared": self.type_name, "contents": self.contents, **fields}
        return {"problem": self.problem, **fields} if self.problem else fields


def shown_siblings(found: Found) -> list[Shown]:
    """Return a key's concurrent values for printing, with the states of a CRDT merged into one."""
    return shown_values(found.siblings)


def shown_values(stored: Sequence[Sibling]) -> list[Shown]:
    from dynamo_ray.add_ons.crdt.payloads import compacted

    siblings = [_shown(sibling) for sibling in compacted(tuple(stored))]
    if sum(one.is_shared for one in siblings) < 2:
        return siblings
    # They could not be merged. The contents of the readable ones are only parts of the whole.
    problem = problem_of(siblings) or "the siblings of the key's shared value cannot be merged"
    return [Shown(one.sibling, True, problem=problem) if one.is_shared else one for one in siblings]


def distinct_texts(siblings: list[Shown]) -> list[bytes]:
    return list({one.sibling.value: one.text for one in siblings}.values())


def is_conflict(siblings: list[Shown]) -> bool:
    """Return whether a key has conflicting values. Concurrent states of a CRDT count as one."""
    return len({None if one.is_shared else one.sibling.value for one in siblings}) > 1


def problem_of(siblings: list[Shown]) -> str:
    """Return why the CRDT in a key's `siblings` cannot be decoded, or "" if nothing is wrong."""
    return next((one.problem for one in siblings if one.problem), "")


def _shown(sibling: Sibling) -> Shown:
    from dynamo_ray.add_ons.crdt.payloads import shared_contents

    try:
        contents = shared_contents(sibling.value)
    except WrongTypeError as error:
        return Shown(sibling, True, problem=str(error))
    if contents is None:
        return Shown(sibling)
    return Shown(sibling, True, TYPE_NAMES[type(contents)], _for_json(contents))


def _for_json(value: Any) -> Any:
    if isinstance(value, frozenset):
        value = sorted(value, key=_item_order)
    if isinstance(value, list | tuple):
        return [_for_json(one) for one in value]
    if isinstance(value, dict):
        return {_name_for_json(name): _for_json(one) for name, one in value.items()}
    if isinstance(value, bytes):
        return {"base64": base64.b64encode(value).decode()}
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value if value is None or isinstance(value, str | int | float) else str(value)


def _item_order(item: Any) -> tuple[int, Any]:
    """Return a sort key that puts numbers first, then text, then bytes."""
    types = (int, str, bytes)
    return (types.index(type(item)), item) if type(item) in types else (len(types), repr(item))


def _name_for_json(name: Any) -> str:
    return name if isinstance(name, str) else json.dumps(_for_json(name))


class Checked(NamedTuple):
    """The result of the read that precedes a put or delete."""

    was_there: bool | None = None  # None if that is unknown
    degraded: bool = False  # too few owners answered, so the key may have held a shared value

    def warn(self) -> None:
        if self.degraded:
            text = "fewer owners than R answered, so the key may have held a shared value"
            render.log(f"degraded: {text}", "yellow")


async def check_plain_write(
    client: AsyncClient, key: str, value: bytes | None, timeout_s: float | None
) -> Checked:
    """Raise CommandError if writing `value` (None for a delete) to `key` would erase a CRDT.

    The check is skipped if `value` is itself a CRDT, or if the key cannot be read.
    """
    from dynamo_ray.add_ons.crdt.logic.header import is_shared

    if value is not None and is_shared(value):  # a copy of another shared value
        return Checked()
    try:
        found = await client.get(key_bytes(key), timeout_s=timeout_s)
    except DynamoError:  # a write must remain possible without a read quorum
        return Checked(degraded=True)
    if not any(map(is_shared, found.values)):
        return Checked(degraded=True) if found.degraded else Checked(found.found)
    name = shown_siblings(found)[0].type_name
    opened = f"client.shared_{name}(key)" if name else "its shared object"
    if value is None:
        advice = f"empty it from Python with clear() on {opened}, or call its delete_key(), or add"
        advice += " --force to delete the key once no program writes it any more"
    else:
        advice = f"change it from Python through {opened}, or add --force to overwrite it"
    raise CommandError(
        Exit.REFUSED,
        f"{render.quoted(key)} holds a shared {name or 'value'}, so nothing was changed; {advice}",
    )


async def delete_if_shared(
    client: AsyncClient, key: bytes, options: dict[str, Any]
) -> Written | None:
    """Delete `key` as `delete_key` does. Return None if no read shows that it holds a CRDT."""
    client = client.with_options(**options)
    try:
        found = await client.get(key)
    except DynamoError:  # a delete must remain possible without a read quorum
        return None
    return await client._delete_if_shared(key, found)
