"""Tests that an interrupt is deferred until a critical section has finished."""

from __future__ import annotations

import os
import signal
import time

import pytest

from dynamo_ray.actors.ray_cluster.signal_shield import uninterrupted


def test_interrupt_is_raised_only_after_work_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_result_and_error_of_uninterrupted_work_are_passed_on() -> None:
    assert uninterrupted(max, 1, 2) == 2
    with pytest.raises(ZeroDivisionError):
        uninterrupted(lambda: 1 // 0)
