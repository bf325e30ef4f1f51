"""Tests of the table of pending calls: each call completes once and is then removed."""

from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.wire.calls import PendingCalls
from dynamo_ray.wire.errors import Failure


def add(calls: PendingCalls, deadline: float | None = None) -> tuple[int, bool]:
    calls.last += 2
    calls.waiting[calls.last] = (lambda *_: None, lambda _: None)
    return calls.last, deadline is not None and calls.limit(calls.last, deadline)


def test_new_call_needs_a_timer_only_if_its_deadline_is_the_earliest() -> None:
    calls = PendingCalls(-1)
    assert [add(calls, at)[1] for at in (5.0, 6.0, 4.0, 5.5)] == [True, False, True, False]
    assert calls.next_deadline() == 4.0


def test_each_call_expires_exactly_once_at_its_deadline() -> None:
    calls = PendingCalls(-1)
    for at in (3.0, 1.0, 2.0):
        add(calls, at)
    assert [len(calls.expired(now)) for now in (0.9, 2.0, 2.0, 9.0)] == [0, 2, 0, 1]
    assert calls.next_deadline() is None and not calls.waiting


def test_a_call_that_was_answered_does_not_expire() -> None:
    calls = PendingCalls(-1)
    call, _ = add(calls, 1.0)
    calls.waiting.pop(call)
    assert calls.expired(2.0) == []


def test_closing_reports_calls_already_sent_as_lost_and_those_still_queued_as_unsent() -> None:
    calls = PendingCalls(0)
    add(calls)
    calls.sent = calls.last
    add(calls)
    assert [failure for _, failure in calls.take_all()] == [Failure.LOST, Failure.UNSENT]
    assert calls.take_all() == []


def test_deadlines_of_answered_calls_do_not_pile_up() -> None:
    calls = PendingCalls(-1)
    for _ in range(10_000):
        call, _ = add(calls, 1e9)
        calls.waiting.pop(call)
    assert len(calls._deadlines) < 200


def test_only_lost_or_timed_out_calls_may_have_been_received() -> None:
    assert {failure for failure in Failure if failure.maybe_received} == {
        Failure.LOST,
        Failure.TIMED_OUT,
    }


@given(
    st.lists(st.tuples(st.sampled_from(["add", "answer", "tick"]), st.integers(1, 20)), max_size=60)
)
def test_call_table_behaves_like_a_simple_model(steps: list[tuple[str, int]]) -> None:
    calls, model, now = PendingCalls(-1), dict[int, float](), 0.0
    for step, number in steps:
        if step == "add":
            call, alarm = add(calls, now + number)
            assert alarm == (now + number < min(model.values(), default=1e9))
            model[call] = now + number
        elif step == "answer" and model:
            call = sorted(model)[number % len(model)]
            del model[call], calls.waiting[call]
        else:
            now += number / 4
            due = [call for call, deadline in model.items() if deadline <= now]
            assert len(calls.expired(now)) == len(due)
            for call in due:
                del model[call]
        assert calls.waiting.keys() == model.keys()
        assert calls.next_deadline() == min(model.values(), default=None)
