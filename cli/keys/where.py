"""The `where` command, which shows the nodes that store a key."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

from dynamo_ray.core.messages.kinds import WHERE
from dynamo_ray.errors import KeyTooLargeError

from .. import render
from ..connect import connected
from ..exits import CommandError, Exit
from ..options import EXACT, JSON, KEY, Target, key_bytes
from . import other_kinds

if TYPE_CHECKING:
    from dynamo_ray.admin.votes import Vote

NO_MAJORITY = "the key cannot be read or written until more owners recover"


async def where(target: Target, key: str = KEY, exact: bool = EXACT, as_json: bool = JSON) -> None:
    """Show where KEY is stored: its partition, owners and stand-ins.

    With --exact, shows which version of the exact key each owner has accepted, and exits
    with code 9 if any owner is unreachable or is still recovering its data.
    """
    async with connected(target) as connection:
        limit = connection.client.session.config.settings.limits.key_bytes
        if not 1 <= len(key_bytes(key)) <= limit:
            raise KeyTooLargeError(limit, len(key_bytes(key)))
        if exact:
            from dynamo_ray.admin.votes import votes_on  # slow to import

            session, credentials = connection.client.session, connection.credentials
            partition, votes = await votes_on(session, credentials, key_bytes(key))
            if not await other_kinds.has_value(connection.client, key, True, None):
                if others := await other_kinds.of_key(connection.client, key, True, None):
                    render.log(f"note: this shows only the exact key{others}", "yellow")
            _show_votes(key, partition, votes, as_json)
            return
        [place] = await connection.client._ask(WHERE, [key_bytes(key)])
    if as_json:
        named = render.named("key", key_bytes(key))
        render.show_result("where/1", **named, **place)
        return
    render.show(f"partition  {place['partition']}")
    render.show(f"owners     {_named(place['owners'], place['suspected'])}")
    render.show(f"stand-ins  {_named(place['stand_ins'], place['suspected']) or '-'}")
    for node, held in sorted(place.get("held", {}).items()):
        render.show(f"{node:<9}  {held}")


def _show_votes(key: str, partition: int, votes: list[Vote], as_json: bool) -> None:
    voting, needed = sum(one.votes for one in votes), len(votes) // 2 + 1
    if as_json:
        named = render.named("key", key_bytes(key))
        shown = {"partition": partition, "needed": needed, "owners": [*map(asdict, votes)]}
        render.show_result("where_exact/1", **named, **shown)
    else:
        render.show(f"partition  {partition}")
        for one in votes:
            render.show(f"{one.name:<9}  {_describe_vote(one)}")
    if voting < needed:
        message = f"{voting} of {len(votes)} owners vote, and {needed} are needed; {NO_MAJORITY}"
        raise CommandError(Exit.DEGRADED, message)
    if voting < len(votes):
        render.log(f"{voting} of {len(votes)} owners vote, which is enough", "yellow")
        raise SystemExit(Exit.DEGRADED)


def _describe_vote(one: Vote) -> str:
    if one.version is None:
        return "does not answer"
    message = f"version {one.version}" if one.version else "nothing"
    if not one.latest:
        message += ", behind until the next write"
    return (
        message if one.votes else f"{message}; lacks votes, and copies them from the other owners"
    )


def _named(nodes: list[str], suspected: list[str]) -> str:
    return " ".join(f"{node} (suspected)" if node in suspected else node for node in nodes)
