"""Tests that no attempt of a call outlives the tombstone of what it wrote (rule joint-removal)."""

from types import SimpleNamespace

import pytest

from dynamo_ray.core.client.attempts import Reason
from dynamo_ray.core.client.call import Answer
from dynamo_ray.core.client.timeouts import DefaultTimeout, Timeouts
from dynamo_ray.core.messages.messages import ClientClocks, Code, Refused
from dynamo_ray.core.settings import Settings
from tests.core.client.calls import Played, Sent
from tests.core.client.requests import BUSY, DONE, EXACT, GET, PUT, PUT_AGAIN, code_of

MAX_S = Settings().times.timeout_max_s
BOUND_S, WALL_S = 5 * MAX_S, 1_800_000_000
EITHER_CLOCK = pytest.mark.parametrize("is_asleep", [False, True], ids=["monotonic", "wall"])


def started(message=PUT, timeout_s=3600.0, **options):
    call = Played(message, ["c1", "c2"], timeout_s, **options)
    call.call.timeouts.on_wall_time(WALL_S, call.now)
    call.start()
    return call


def age(call, age_s, is_asleep):
    """Let a call reach this age. While its machine is asleep, only the wall clock advances."""
    call.now = call.now + 0.001 if is_asleep else age_s
    call.call.timeouts.on_wall_time(WALL_S + age_s, call.now)


@pytest.mark.parametrize("message", [PUT, GET, ClientClocks([b"k"]), EXACT], ids=type)
@pytest.mark.parametrize("timeout_s", [2.0, 600.0])
def test_each_attempt_expires_within_the_longest_timeout_of_the_cluster(message, timeout_s):
    call = started(message, timeout_s)
    assert call.pending[-1].expires_in_s == min(timeout_s, MAX_S)
    call.on_failure(maybe_applied=True)
    assert call.pending[-1].expires_in_s == min(timeout_s, MAX_S)
    assert call.pending[-1].timeout_s == timeout_s, "the call still waits that long for a reply"


@EITHER_CLOCK
def test_last_attempt_of_a_put_expires_at_the_bound(is_asleep):
    call = started()
    age(call, BOUND_S - 3, is_asleep)
    assert call.on_failure(maybe_applied=True) == [Sent("c2", PUT_AGAIN)]
    assert call.pending[-1].expires_in_s == pytest.approx(3)


@EITHER_CLOCK
def test_put_that_may_have_been_applied_does_not_fail_over_beyond_the_bound(is_asleep):
    call = started()
    age(call, BOUND_S, is_asleep)
    assert code_of(call.on_failure(maybe_applied=True)) == Code.UNKNOWN


@EITHER_CLOCK
def test_bound_counts_from_the_first_attempt_that_may_have_been_applied(is_asleep):
    call = started()
    age(call, BOUND_S / 2, is_asleep)
    call.on_failure(maybe_applied=True)
    age(call, BOUND_S, is_asleep)
    assert code_of(call.on_reply(BUSY)) == Code.UNKNOWN


@EITHER_CLOCK
def test_put_that_was_certainly_not_applied_is_resent_at_any_age(is_asleep):
    call = started()
    age(call, 2 * BOUND_S, is_asleep)
    assert call.on_failure(maybe_applied=False) == [Sent("c2", PUT)]
    assert call.pending[-1].expires_in_s == MAX_S
    assert call.on_failure(maybe_applied=True)[0].message == PUT_AGAIN


@EITHER_CLOCK
def test_read_is_resent_at_any_age(is_asleep):
    call = started(GET)
    age(call, 2 * BOUND_S, is_asleep)
    assert call.on_failure(maybe_applied=True) == [Sent("c2", GET)]


@EITHER_CLOCK
@pytest.mark.parametrize("age_s, is_resent", [(BOUND_S - 1, True), (BOUND_S, False)])
def test_write_of_an_update_is_resent_only_within_the_bound(is_asleep, age_s, is_resent):
    call = started(timeout_s=DefaultTimeout(2), is_update=True)
    age(call, age_s, is_asleep)
    call.call.timeouts.on_answer(call.now)  # of other calls
    out = call.on_reply(Refused(Code.UNKNOWN, "lost"))
    if is_resent:
        assert call.pending[-1].reason is Reason.UPDATE and call.pending[-1].expires_in_s < 1
    else:
        assert code_of(out) == Code.UNKNOWN


@EITHER_CLOCK
def test_hedged_put_is_flagged_only_within_the_bound_and_otherwise_its_success_stands(is_asleep):
    for age_s, effects in (BOUND_S - 1, [Sent("c1", PUT_AGAIN)]), (BOUND_S, []):
        call = started()
        call.on_silence("c1")
        age(call, age_s, is_asleep)
        assert call.on_reply(DONE, PUT) == effects
        assert call.on_failure(maybe_applied=True) == [Answer(DONE)]


def test_put_is_not_hedged_beyond_the_bound():
    call = started()
    age(call, BOUND_S, is_asleep=True)
    assert call.on_silence("c1") == []
    assert call.on_reply(DONE) == [Answer(DONE)]


def test_age_adds_the_sleeps_since_its_beginning_and_ignores_a_clock_that_is_set_back():
    timeouts = Timeouts(SimpleNamespace(settings=Settings()), 0)
    for now, ahead_s in (1, 0), (2, 100), (4, 100.001), (5, -500), (6, -470):
        timeouts.on_wall_time(WALL_S + now + ahead_s, now)
    assert [timeouts.age_s(since, 10) for since in (0, 3, 6)] == [140, 37, 4]
