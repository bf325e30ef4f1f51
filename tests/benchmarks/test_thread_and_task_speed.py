"""Tests that the benchmark of threads and tasks reports failures and compares within rounds."""

from itertools import count

import pytest

from benchmarks.questions.thread_and_task_speed import VALUE, in_turns, pace, ratio, task_s


def test_each_thread_has_keys_of_its_own_and_its_error_fails_the_benchmark() -> None:
    keys: list[bytes] = []
    assert pace(keys.append, 4, 0) > 0
    assert len(set(keys)) == 4
    with pytest.raises(ZeroDivisionError):
        pace(lambda key: 1 / (key != keys[-1]), 4, 0)


def test_task_with_a_wrong_result_fails_the_benchmark() -> None:
    results = iter([VALUE, VALUE, VALUE, None])
    task_s(results.__next__, 2)
    with pytest.raises(AssertionError, match="has returned None"):
        task_s(results.__next__, 2)


def test_rounds_rotate_and_omit_the_warm_up_and_ratios_are_taken_within_them() -> None:
    turns = count(1)
    taken = in_turns({"a": turns.__next__, "b": turns.__next__}, 3)
    assert taken == {"a": [4, 5, 8], "b": [3, 6, 7]}
    assert ratio(taken, "a", "b") == "1.14 × (0.83 to 1.33)"
