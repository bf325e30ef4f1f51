"""Tests that periodic timers of all processes on a machine fire at the same moments."""

from itertools import pairwise

import pytest

from dynamo_ray.process import runtime
from dynamo_ray.wire.tick_alignment import SAMPLE_TICKS, TickSchedule, phase_of, until_next_tick


@pytest.mark.parametrize("now", [0.0, 1234.56, 1234.5749, 1234.5751, 99.9999, 7.05])
def test_periodic_timers_fire_at_multiples_of_their_interval(
    now: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runtime, "monotonic", lambda: now)
    wait = until_next_tick(0.1)
    assert 0.0499 < wait < 0.1501
    beat = now + wait
    assert round(beat / 0.1, 6) == round(beat / 0.1)
    monkeypatch.setattr(runtime, "monotonic", lambda: beat + 0.003)
    assert until_next_tick(0.1) == pytest.approx(0.097)


def test_members_of_one_machine_tick_at_different_moments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "monotonic", lambda: 1234.5)
    members = [(f"n{number}", True) for number in range(1, 6)] + [("c1", False), ("c2", False)]
    waits = sorted(until_next_tick(0.1, 0.1 * phase_of(*one)) for one in members)
    assert min(after - before for before, after in pairwise(waits)) > 0.005


def test_most_ticks_coincide_while_the_machine_is_overloaded_and_only_then(monkeypatch) -> None:
    schedule, times = TickSchedule(), {"now": 1234.5, "waited": 9.0}
    schedule.phase = phase_of("n1", True)
    monkeypatch.setattr(runtime, "monotonic", lambda: times["now"])
    monkeypatch.setattr(runtime, "thread_times_s", lambda: (0.0, times["waited"]))

    def count_aligned(waiting_share):
        aligned = []
        for _ in range(3 * SAMPLE_TICKS):
            times["now"] += (wait_s := schedule.wait_s(0.1))
            times["waited"] += waiting_share * wait_s
            aligned.append(round(times["now"], 6) == round(times["now"], 1))
        return sum(aligned[-SAMPLE_TICKS:])

    assert [count_aligned(share) for share in (0.1, 0.6, 0.1)] == [0, SAMPLE_TICKS - 1, 0]
