"""Tests of restart backoff: a member that keeps crashing waits longer and records the cause."""

from pathlib import Path

import pytest

from dynamo_ray.profiles import restarts
from dynamo_ray.profiles.restarts import MAX_PAUSE_S, PAUSE_S, CrashHistory, problem_of


@pytest.fixture(autouse=True)
def counters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(restarts, "VMSTAT", tmp_path / "vmstat")
    killed(tmp_path / "vmstat", 3)
    return tmp_path / "vmstat"


def killed(counters: Path, times: int) -> None:
    counters.write_text(f"nr_free_pages 9\noom_kill {times}\nswap_ra 0\n")


def started_run() -> CrashHistory:
    run = CrashHistory("carts", "n1", "life")
    run.begin()
    return run


def test_restart_backoff_does_not_grow_if_the_process_is_killed_while_backing_off() -> None:
    assert [started_run().pause_s for _ in range(4)][-1] == PAUSE_S
    assert [CrashHistory("carts", "n1", "life").pause_s for _ in range(5)] == [2 * PAUSE_S] * 5


def test_restart_backoff_grows_only_after_repeated_early_exits() -> None:
    pauses = [started_run().pause_s for _ in range(12)]
    assert pauses[:3] == [0, 0, 0] and pauses[3:6] == [PAUSE_S, 2 * PAUSE_S, 4 * PAUSE_S]
    assert pauses[-1] == MAX_PAUSE_S
    assert CrashHistory("carts", "n2", "life").pause_s == 0, "each node has its own backoff"
    assert CrashHistory("carts", "n1", "another").pause_s == 0, "a new actor starts without backoff"


def test_node_that_served_for_a_while_restarts_without_pause() -> None:
    for _ in range(5):
        run = started_run()
    assert run.pause_s
    run.forget()
    assert CrashHistory("carts", "n1", "life").pause_s == 0


def test_restart_reason_is_visible_to_next_process_and_status(counters: Path) -> None:
    run = CrashHistory("carts", "n1", "life")
    assert problem_of("carts", "n1") == problem_of("carts", "n9") == ""
    run.note("OSError: the disk takes no writes")
    assert problem_of("carts", "n1") == "OSError: the disk takes no writes"
    again = [started_run() for _ in range(4)][-1]
    assert "4 times in a row soon after its start (OSError: the disk" in again.describe()
    again.note("")
    assert problem_of("carts", "n1") == ""
    killed(counters, 4)
    assert (
        CrashHistory("carts", "n1", "life").problem
        == problem_of("carts", "n1")
        == restarts.NO_MEMORY
    )
    assert CrashHistory("carts", "n1", "another").problem == ""


def test_crash_history_is_not_saved_without_a_ray_actor_id_or_a_writable_home_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert [CrashHistory("carts", "n1", "").early_exits for _ in range(5)] == [0] * 5
    assert not (tmp_path / "home").exists()
    (tmp_path / "file").touch()
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "file"))
    run = CrashHistory("carts", "n1", "life")
    run.note("trouble")
    run.forget()
    assert problem_of("carts", "n1") == ""


def test_restart_backoff_stays_at_its_maximum_after_days_of_crashes() -> None:
    run = started_run()
    run.early_exits = 5000
    assert run.pause_s == MAX_PAUSE_S
