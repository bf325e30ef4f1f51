"""Tests that an interrupt is deferred until a critical section has finished."""

import os
import signal
import threading
import time

import pytest

from dynamo_ray.actors.ray_cluster.signal_shield import uninterrupted


@pytest.mark.extended
@pytest.mark.parametrize("after_s", [0, 0.05], ids=["during the start", "during the wait"])
def test_call_shielded_from_signals_finishes_before_keyboard_interrupt_is_raised(
    after_s: float,
) -> None:
    steps: list[str] = []
    is_interrupted = threading.Event()

    def work() -> None:
        time.sleep(after_s)
        for _ in range(3000):  # a signal that arrives just before a wait does not end it
            os.kill(os.getpid(), signal.SIGUSR1)
            if is_interrupted.wait(0.01):
                break
        time.sleep(0.1)
        steps.append("ended")

    def interrupt(number: int, frame: object) -> None:
        if steps:
            return
        steps.append("interrupted")
        is_interrupted.set()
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
