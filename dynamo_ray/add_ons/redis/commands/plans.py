"""Plans: how a Redis command splits into single-key steps, whose replies are then combined."""

from collections.abc import Callable, Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple

from dynamo_ray.add_ons.redis.logic.cell import CommandError, Refusal
from dynamo_ray.add_ons.redis.logic.jobs import Step
from dynamo_ray.add_ons.redis.logic.own_keys import PROTECTED, is_own
from dynamo_ray.add_ons.redis.replies import Reply

Join = Callable[[list[Reply]], Reply]
ONLY: Join = itemgetter(0)


class Plan(NamedTuple):
    steps: Sequence[Step]
    join: Join = ONLY


def constant(reply: Reply) -> Plan:
    """Return the execution plan of a command that touches no key and just answers `reply`."""
    return Plan((), lambda _: reply)


def for_keys(steps: Sequence[Step], combine: Join) -> Plan:
    """Plan a multi-key command: run one step per key, and `combine` the replies if all succeed."""
    if steps[0].writes and any(is_own(step.key) for step in steps):
        raise Refusal(PROTECTED)  # before any key is written

    def join(replies: list[Reply]) -> Reply:
        errors = [reply for reply in replies if isinstance(reply, CommandError)]
        if not errors:
            return combine(replies)
        if steps[0].writes and (len(errors) < len(replies) or len({*map(str, errors)}) > 1):
            return partly_applied(errors[0])
        return errors[0]

    return Plan(steps, join)


def partly_applied(cause: CommandError) -> CommandError:
    code = str(cause).partition(" ")[0]
    return CommandError(
        f"UNKNOWN the command failed for some keys ({code}) and may have changed the others;"
        " repeat it, and see `dynamo-ray status`"
    )


def join_all(plans: Sequence[Plan], replies: list[Reply]) -> Iterator[Reply]:
    """Yield one reply per planned command, built from the flat list of per-key `replies`."""
    at = 0
    for steps, join in plans:
        yield join(replies[at : at + len(steps)])
        at += len(steps)
