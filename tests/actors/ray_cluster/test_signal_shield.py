"""Tests that an interrupt is deferred until a critical section has finished."""

from __future__ import annotations

import os
import signal
import time

import pytest

from dynamo_ray.actors.ray_cluster.signal_shield import uninterrupted


def test_call_shielded_from_signals_finishes_before_keyboard_interrupt_is_raised(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    steps: list[str] = []

    def work() -> None:
        os.kill(os.getpid(), signal.SIGUSR1)
        time.sleep(0.1)
        steps.append("ended")

    def interrupt(number: int, frame: object) -> None:
        steps.append("interrupted")
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):
            uninterrupted(work)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert steps == ["interrupted", "ended"]


def test_call_shielded_from_signals_returns_its_result_or_raises_its_error() -> None:
    assert uninterrupted(max, 1, 2) == 2
    with pytest.raises(ZeroDivisionError):
        uninterrupted(lambda: 1 // 0)
