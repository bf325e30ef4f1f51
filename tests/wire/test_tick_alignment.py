"""Tests that periodic timers of all processes on a machine fire at the same moments."""

from __future__ import annotations

import pytest

from dynamo_ray.process import runtime
from dynamo_ray.wire.tick_alignment import until_next_tick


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
