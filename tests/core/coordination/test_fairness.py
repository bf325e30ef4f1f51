"""Tests of the fair queue: clients share by weight, keep their order, and never starve."""

from collections import Counter
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.coordination.concurrency_limit import KEY_COST
from dynamo_ray.core.coordination.fairness import (
    LIGHT_BYTES,
    QUANTUM,
    SHARED_FOR_S,
    FairQueue,
    QueuedRequest,
)
from dynamo_ray.core.messages.messages import ClientGet
from tests.core.coordination.routes import put_of

GET = ClientGet([b"k"])


def ask(at: FairQueue, client: str, name: Any = "", deadline: float = 9.0) -> QueuedRequest:
    asked = QueuedRequest(client, name, GET, deadline, deadline)
    at.add(asked)
    return asked


def turns(at: FairQueue, weight: int, most: int = 10_000) -> list[Any]:
    """Drain the queue, charging `weight` per request, and return the reply addresses in order."""
    found = []
    while at.waiting and len(found) < most:
        found.append(at.next().to)
        at.on_turn(weight, is_done=True)
    return found


def test_new_client_does_not_wait_for_the_queue_of_a_busy_client() -> None:
    at = FairQueue()
    for number in range(1000):
        ask(at, "busy", number)
    for number in "xyz":
        ask(at, "other", number)
    order = turns(at, QUANTUM)
    assert order[:6] == [0, "x", 1, "y", 2, "z"]
    assert [one for one in order if isinstance(one, int)] == list(range(1000))


def test_clients_get_equal_shares_of_bytes_not_of_requests() -> None:
    at, begun = FairQueue(), Counter[str]()
    heavy = {"small": 1024, "large": 1024 * 1024}
    for client in heavy:
        for _ in range(5000):
            ask(at, client, client)
    while begun.total() < 8 * 1024 * 1024:
        client = at.next().to
        begun[client] += heavy[client]
        at.on_turn(heavy[client], is_done=True)
        assert abs(begun["small"] - begun["large"]) <= heavy["large"] + 2 * QUANTUM


def test_client_sending_large_requests_one_at_a_time_gets_only_its_fair_share_of_bytes() -> None:
    at, begun = FairQueue(), Counter[str]()
    for _ in range(5000):
        ask(at, "small", "small")
    for _ in range(3000):
        if not begun["waits"]:
            ask(at, "large", "large")
            begun["waits"] = 1
        client = at.next().to
        begun[client] += 1024 if client == "small" else 1024 * 1024
        begun["waits"] -= client == "large"
        at.on_turn(1024 if client == "small" else 1024 * 1024, is_done=True)
    assert begun["large"] <= begun["small"] + 1024 * 1024 + 2 * QUANTUM


def test_large_batch_is_interleaved_with_requests_of_other_clients() -> None:
    at = FairQueue()
    long = ask(at, "long", "long")
    ask(at, "other", "other")
    order = []
    for _ in range(4):
        order.append(at.next().to)
        at.on_turn(QUANTUM, is_done=order[-1] == "other")
    assert order == ["long", "other", "long", "long"] and at.next() is long


def test_fair_queue_forgets_the_past_usage_of_clients_once_it_is_empty() -> None:
    at = FairQueue()
    ask(at, "busy")
    turns(at, 100 * QUANTUM)
    for client in ("busy", "other"):
        ask(at, client, client)
    assert turns(at, QUANTUM) == ["busy", "other"]


def test_small_request_of_a_nearly_idle_client_may_skip_the_queue() -> None:
    at = FairQueue()
    few, many = [b"k"] * (LIGHT_BYTES // KEY_COST), [b"k"] * (LIGHT_BYTES // KEY_COST + 1)
    assert at.is_light(QueuedRequest("a", "", ClientGet(few), 9.0))
    assert not at.is_light(QueuedRequest("a", "", ClientGet(many), 9.0))
    assert at.is_light(QueuedRequest("a", "", put_of(keys=[b"k"], values=[None]), 9.0))
    assert not at.is_light(
        QueuedRequest("a", "", put_of(keys=[b"k"], values=[b"v" * LIGHT_BYTES]), 9.0)
    )
    for _ in few[1:]:
        at.on_begun("a")
    assert at.is_light(QueuedRequest("a", "", GET, 9.0))
    at.on_begun("a")
    assert not at.is_light(QueuedRequest("a", "", GET, 9.0))
    ask(at, "b")
    assert not at.is_light(QueuedRequest("b", "", GET, 9.0)), "b already has a queued request"


def test_expired_requests_leave_the_queue_and_the_rest_keeps_order() -> None:
    at = FairQueue()
    for number in range(6):
        ask(at, "a", number, deadline=1.0 + number % 2)
    ask(at, "b", "b", deadline=1.0)
    assert [asked.to for asked in at.late(1.5)] == [0, 2, 4, "b"]
    assert at.late(1.5) == [] and turns(at, 1) == [1, 3, 5]


def test_fair_share_of_each_of_two_clients_is_half_of_the_in_flight_limit() -> None:
    at = FairQueue()
    for _ in range(60):
        at.on_begun("busy")
    for _ in range(40):
        ask(at, "busy")
    assert at.has_share("light", 100) and not at.has_share("busy", 100)
    for _ in range(49):
        at.on_begun("light")
    assert at.has_share("light", 100)
    at.on_begun("light")
    assert not at.has_share("light", 100)


def test_estimated_cost_of_a_get_includes_the_size_of_recent_results() -> None:
    at = FairQueue()
    at.on_begun("a")
    assert at.weight("a", KEY_COST, 1) == KEY_COST
    at.on_found("a", LIGHT_BYTES * 2, 1)
    assert at.weight("a", KEY_COST, 1) == KEY_COST + LIGHT_BYTES * 2
    assert at.weight("b", KEY_COST, 1) == KEY_COST
    at.on_found("a", 0, 2)
    assert at.weight("a", KEY_COST, 1) == KEY_COST
    at.on_found("a", LIGHT_BYTES * 2, 1)
    at.on_answer("a")
    assert at.weight("a", KEY_COST, 1) == KEY_COST, "the sizes are forgotten once a is idle"


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 40)), min_size=1, max_size=200))
def test_fair_queue_serves_every_request_and_keeps_each_clients_order(
    requests: list[tuple[int, int]],
) -> None:
    at = FairQueue()
    for number, (client, _) in enumerate(requests):
        ask(at, str(client), number)
    order: list[int] = []
    while at.waiting:
        order.append(at.next().to)
        at.on_turn(requests[order[-1]][1] * KEY_COST, is_done=True)
    assert sorted(order) == list(range(len(requests)))
    for client in range(5):
        mine = [number for number in order if requests[number][0] == client]
        assert mine == sorted(mine)


def test_fair_queue_reports_whether_several_clients_have_used_it_recently() -> None:
    at = FairQueue()
    assert not at.is_shared(None, 1.0) and not at.is_shared(None, 2.0)
    assert at.is_shared("b", 3.0) and at.is_shared("b", 2.9 + SHARED_FOR_S)
    assert not at.is_shared("b", 3.0 + SHARED_FOR_S)
    assert at.is_shared(None, 3.0 + SHARED_FOR_S)
