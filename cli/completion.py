"""Shell completion of values. A parameter's metavar, such as NODE, selects the candidates."""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

import typer

from dynamo_ray.errors import DynamoError

from .connect import connected
from .exits import CommandError
from .options import Target

ANSWER_S = 2.0  # the shell is blocked meanwhile


def completer_for(metavar: str) -> Callable[..., list[str]] | None:
    """Return the shell completion callback for a metavar such as NODE, or None if it has none."""
    words = [word for word in metavar.split("|") if word.islower()]  # `off` in PORT|off
    if not words and metavar not in _CANDIDATES:
        return None

    def complete(ctx: typer.Context, incomplete: str) -> list[str]:
        return [one for one in words or _CANDIDATES[metavar](ctx) if one.startswith(incomplete)]

    return complete


def _members(ctx: typer.Context, nodes_only: bool = False) -> list[str]:
    from dynamo_ray.core.membership.pool import serving

    def typed(name: str) -> str | None:
        return ctx.params.get(name) or ctx.find_root().params.get(name)

    async def ask() -> list[str]:
        target = Target(typed("cluster"), typed("address"), typed("token"))
        async with asyncio.timeout(ANSWER_S), connected(target, members_only=True) as (client, _):
            nodes = sorted(one.name for one in client.session.placement().ring.members)
            return nodes + [one.name for one in serving(client.session.view) if not nodes_only]

    try:
        return asyncio.run(ask())
    except CommandError, DynamoError, OSError:  # a message would garble the user's command line
        return []


def _durability_levels(ctx: typer.Context) -> Iterable[str]:
    from dynamo_ray.core.settings import Durability

    return Durability.__members__


def _input_formats(ctx: typer.Context) -> Iterable[str]:
    from .bulk.inputs import FORMATS

    return FORMATS


_CANDIDATES: dict[str, Callable[[typer.Context], Iterable[str]]] = {
    "MEMBER": _members,
    "NODE": partial(_members, nodes_only=True),
    "OLD": partial(_members, nodes_only=True),
    "LEVEL": _durability_levels,
    "FORMAT": _input_formats,
}
