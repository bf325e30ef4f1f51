"""Counts the ways in which requests are sent again, as docs/internals/resends.md lists them.

The counters wrap the state machines during a run, so production code needs no hooks. A new way
needs a name in `WAYS`, a wrapper, a row in that page, and a scenario in tests/scenarios.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from dynamo_ray.core.client.attempts import Reason
from dynamo_ray.core.client.call import Call
from dynamo_ray.core.coordination.clock_read import ClockRead
from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.coordination.exact_requests import ExactRequests
from dynamo_ray.core.coordination.get import Get
from dynamo_ray.core.coordination.late_copies import LateCopies
from dynamo_ray.core.coordination.operation import NodeCall, Operation
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.requests import PutRequest
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.messages import Code
from dynamo_ray.sim.virtual.patching import Patches

COORDINATOR_WAYS = (
    *("mint hedge", "next minter", "dropped mint", "refused keys", "overdue node"),
    *("stand-in", "needed copy", "reassigned stand-in", "deferred copy", "skipped owner"),
    *("marked version", "late copies"),
    *("reroute", "split", "restart", "removed owner"),
    *("read at stand-ins", "values after digest", "newer clock", "delayed repair"),
    *("exact hedge", "overdue proposer", "next proposer", "exact reroute", "another pass"),
    "read at proposer",
)
WAYS = (*(reason.value for reason in Reason), *COORDINATOR_WAYS)
UNLISTED = "unlisted"
"""The counter of a coordinator's messages that are neither first ones nor explained by a way."""
FIRST = ""  # in place of a way, for a message that every request may need

Way = str | Callable[..., str]  # a function gets the `Send`, then the method's arguments


def count_resends(patches: Patches, counts: Counter[str]) -> None:
    """Add each resend to `counts`, under the name of its way, while `patches` last."""
    _count_messages(patches, counts)
    _count_operations(patches, counts)
    _count_exact(patches, counts)

    @patches.wrap(Call, "_attempt")
    def attempt(original: Any, *args: Any) -> Any:
        if (sent := original(*args)).reason is not None:
            counts[sent.reason.value] += 1
        return sent


def _after_refusal(send: Send[Any], machine: Put | Get, node: bytes, code: int, *_: Any) -> str:
    return "dropped mint" if code == Code.EXPIRED else UNLISTED


def _after_tick(send: Send[Any], put: Put) -> str:
    return "skipped owner" if send.node in put._route.suspected else "deferred copy"


def _to_minter(send: Send[Any], put: Put, *_: Any) -> str:
    return "removed owner" if send.node in put._removed else "marked version"


# The methods that return `Send` effects. The innermost one names a message's way.
SENDERS: tuple[tuple[type, str, Way], ...] = (
    (Put, "_mint_at_next", "next minter"),
    (Put, "on_refused", _after_refusal),
    (Put, "_replicate", FIRST),
    (Put, "_stand_in_for", "stand-in"),
    (Put, "_send_needed", "needed copy"),
    (Put, "_reassign_stand_ins", "reassigned stand-in"),
    (Put, "retry_deferred", _after_tick),
    (Put, "_send_to_skipped", "skipped owner"),
    (Put, "_first_minted", _to_minter),
    (Put, "on_removed", "removed owner"),
    (Get, "start", FIRST),
    (Get, "_repair", FIRST),
    (Get, "on_refused", _after_refusal),
    (Get, "on_removed", "removed owner"),
    (Get, "_fetch_from_stand_ins", "read at stand-ins"),
    (Get, "_resolve_digests", "values after digest"),
    (ClockRead, "_check", "newer clock"),
    (Coordinator, "_without_recent_repairs", FIRST),
)
# These know better than the methods that they call.
OVERRULING = (
    (Put, "start", FIRST),
    (Put, "on_late", "mint hedge"),
    (LateCopies, "start", "late copies"),
)


def _count_messages(patches: Patches, counts: Counter[str]) -> None:
    """Count the messages of puts and gets when they leave, because some planned ones never do."""
    planned: dict[int, tuple[Send[Any], str]] = {}  # by id, which holding the message keeps unique
    causes: list[str] = []

    def plan(way: Way, overrules: bool, original: Any, *args: Any) -> Any:
        effects = original(*args)
        for send in effects:
            if isinstance(send, Send) and (overrules or id(send) not in planned):
                planned[id(send)] = send, way if isinstance(way, str) else way(send, *args)
        return effects

    for methods in SENDERS, OVERRULING:
        for machine, name, way in methods:
            patches.wrap(machine, name)(partial(plan, way, methods is OVERRULING))
    patches.wrap(Coordinator, "_on_overdue")(partial(_because, causes, "overdue node"))

    @patches.wrap(Coordinator, "_send")
    def send(original: Any, self: Any, operation: Operation, call: NodeCall, **named: Any) -> None:
        _, way = planned.get(id(call.send), (None, UNLISTED))
        if call.tries > 1:
            counts["reroute"] += 1
        elif way != FIRST:
            counts[causes[0] if causes else way] += 1
        original(self, operation, call, **named)

    @patches.wrap(Coordinator, "_effects")
    def end_event(original: Any, self: Coordinator) -> Any:
        effects = original(self)
        planned.clear()
        return effects


def _count_operations(patches: Patches, counts: Counter[str]) -> None:
    """Count the ways that begin a put or get anew."""

    def count(way: str, original: Any, *args: Any) -> Any:
        groups = original(*args)
        if groups != []:
            counts[way] += 1
        return groups

    patches.wrap(PutRequest, "retry_elsewhere")(partial(count, "refused keys"))
    patches.wrap(PutRequest, "split_again")(partial(count, "split"))
    patches.wrap(PutRequest, "restart")(partial(count, "restart"))
    patches.wrap(Coordinator, "_read_for_repair")(partial(count, "delayed repair"))


def _count_exact(patches: Patches, counts: Counter[str]) -> None:
    """Count the requests to proposers, by the innermost of the methods that have led to them."""
    causes: list[str] = []
    for name, way in {
        "_start": FIRST,
        "_on_late": "exact hedge",
        "_on_overdue": "overdue proposer",
        "_handle": "next proposer",
        "on_suspected": "next proposer",
        "_resume": "exact reroute",
        "on_wake": "another pass",
        "_on_read": "read at proposer",
    }.items():
        patches.wrap(ExactRequests, name)(partial(_because, causes, way))

    @patches.wrap(ExactRequests, "_new_call")
    def new_call(original: Any, *args: Any) -> Any:
        if (way := causes[-1] if causes else UNLISTED) != FIRST:
            counts[way] += 1
        return original(*args)

    @patches.wrap(ExactRequests, "can_replay")
    def can_replay(original: Any, *args: Any) -> Any:
        if not (is_replayed := original(*args)):
            counts["exact reroute"] += 1
        return is_replayed


def _because(causes: list[str], way: str, original: Any, *args: Any) -> Any:
    causes.append(way)
    try:
        return original(*args)
    finally:
        causes.pop()
