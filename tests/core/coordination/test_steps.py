"""Tests of request traces, which list a coordinator's calls and are sent after the last one."""

from typing import Any

from dynamo_ray.core.coordination.coordinator import Coordinator, ToClient
from dynamo_ray.core.coordination.exact_requests import ExactRequests
from dynamo_ray.core.coordination.steps import TraceRecorder
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind
from dynamo_ray.core.messages.messages import ClientGet, Code, Fetched, GetDone, Merged, Refused
from tests.core.coordination.coordinators import HELD, MINTED, OWNERS, WALL, coordinator, reply
from tests.core.coordination.routes import ROUTING, put_of
from tests.core.histories import dot, state, version

OLDER = state(version(dot("b", 1), b"older"))


def begin(at: Coordinator, message: Any, now: float = 0.0) -> tuple[TraceRecorder, list[Any]]:
    steps = TraceRecorder(now)
    return steps, at.on_request("client", message, now + 1.0, now, WALL, None, steps)


def trace_of(steps: TraceRecorder, now: float = 1.0) -> dict[str, Any]:
    names = {node: f"n{i}" for i, node in enumerate(OWNERS)}
    return steps.to_dict(lambda node: names.get(node, "stand-in"), now)


def given(out: list[Any]) -> list[Any]:
    return [effect.message for effect in out if isinstance(effect, ToClient)]


def test_trace_of_a_put_is_sent_after_all_owners_have_the_value() -> None:
    at = coordinator()
    steps, (mint,) = begin(at, put_of(keys=[b"k"]))
    second, third = reply(at, mint, MINTED, 0.010)
    (done,) = given(reply(at, third, Merged(), 0.020))
    assert done.failures == () and not steps.is_over
    assert given(reply(at, second, Merged(), 0.050)) == [steps] and steps.is_over
    known = trace_of(steps)
    assert known["answered_ms"] == 20
    calls = [(one["node"], one["asks"], one["from_ms"], one["until_ms"]) for one in known["calls"]]
    assert calls == [("n0", "mint", 0, 10), ("n1", "merge", 10, 50), ("n2", "merge", 10, 20)]
    assert [one["said"] for one in known["calls"]] == ["minted", "merged", "merged"]


def test_trace_shows_an_outdated_owner_and_its_repair() -> None:
    at = coordinator()
    steps, (first, second, third) = begin(at, ClientGet([b"k"]))
    reply(at, first, Fetched([HELD]), 0.001)
    (done,) = given(reply(at, second, Fetched([HELD]), 0.002))
    assert isinstance(done, GetDone)
    reply(at, third, Fetched([None]), 0.003)
    calls = trace_of(steps)["calls"]
    assert [one.get("behind") for one in calls] == [0, 0, 1, None]
    assert (calls[3]["node"], calls[3]["asks"], calls[3]["said"]) == ("n2", "repair", "sent")


def test_trace_shows_owners_with_different_versions_as_behind() -> None:
    """The versions are concurrent, so each owner lacks part of the merged state."""
    at = coordinator()
    steps, (first, second, _) = begin(at, ClientGet([b"k"]))
    reply(at, first, Fetched([HELD]))
    reply(at, second, Fetched([OLDER]))
    assert [one.get("behind") for one in trace_of(steps)["calls"]] == [1, 1, None]


def test_trace_shows_a_skipped_owner_and_the_hint_of_its_fallback_replica() -> None:
    at = coordinator()
    suspected = frozenset({OWNERS[2]})
    at.on_suspected(suspected, suspected, 0.0, WALL)
    steps, (mint,) = begin(at, put_of(keys=[b"k"]))
    reply(at, mint, MINTED)
    known = trace_of(steps)
    assert known["passed_by"] == ["n2"]
    hints = {one["node"]: one.get("hint_for") for one in known["calls"]}
    assert hints == {"n0": None, "n1": None, "stand-in": "n2"}


def test_trace_shows_when_a_node_was_suspected() -> None:
    at = coordinator()
    steps, _ = begin(at, ClientGet([b"k"]))
    at.on_suspected(frozenset({OWNERS[1]}), frozenset({OWNERS[1]}), 0.6, WALL)
    calls = {one["node"]: one for one in trace_of(steps)["calls"]}
    assert calls["n1"]["suspected_ms"] == 600 and calls["n1"]["said"] == "silent"
    assert "suspected_ms" not in calls["n0"]


def test_trace_distinguishes_fallback_replicas_from_owners_in_a_get() -> None:
    at = coordinator()
    steps, (first, second, _) = begin(at, ClientGet([b"k"]))
    for call in (first, second):
        at.on_failure(call.call, True, 0.1, WALL)
    stand_ins = [one.get("stands_in", False) for one in trace_of(steps)["calls"]]
    assert stand_ins[:3] == [False] * 3 and stand_ins[3:] and all(stand_ins[3:])
    assert [one["said"] for one in trace_of(steps)["calls"][:3]] == ["lost", "lost", "silent"]


def test_trace_shows_the_reason_of_a_refusal() -> None:
    at = coordinator()
    steps, (mint,) = begin(at, put_of(keys=[b"k"]))
    reply(at, mint, Refused(Code.OVERLOADED, "too much to do"))
    first, second = trace_of(steps)["calls"]
    assert (first["said"], first["why"]) == ("refused", "too much to do")
    assert second["node"] == "n1" and second["asks"] == "mint"


def test_trace_of_a_linearizable_operation_shows_each_owner_it_tried() -> None:
    at, steps = ExactRequests(ROUTING), TraceRecorder(0.0)
    message = ClientExact([b"k"], [int(Kind.PUT)], [b"v"], [None], [0], [bytes(16)])
    (call,) = at.on_request("client", message, 1.0, 0.0, WALL, steps=steps)
    at.on_failure(call.call, False, 0.001, WALL)
    done = ExactDone([0], [7], [b"v"], [0], 0)
    (answer,) = given(at.on_reply(call.call + 1, done, 0.004, WALL))
    assert answer.versions == [7] and steps.is_over
    assert [one["said"] for one in trace_of(steps)["calls"]] == ["unreached", "exactdone"]


def test_trace_does_not_change_the_effects_of_a_put() -> None:
    """The only additional effect is the message with the trace itself."""
    ends = []
    for steps in (None, TraceRecorder(0.0)):
        at = coordinator()
        out = at.on_request("client", put_of(keys=[b"k"]), 1.0, 0.0, WALL, None, steps)
        out += (more := reply(at, out[0], MINTED))
        out += reply(at, more[0], Merged()) + reply(at, more[1], Merged())
        ends.append([effect for effect in out if getattr(effect, "message", None) is not steps])
    assert ends[0] == ends[1]
