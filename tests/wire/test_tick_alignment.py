"""Tests that periodic timers of all processes on a machine fire at the same moments."""

from __future__ import annotations

from itertools import pairwise

import pytest

from dynamo_ray.process import runtime
from dynamo_ray.wire.tick_alignment import phase_of, until_next_tick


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
