"""Tests of the local Ray cluster: slow startup, hanging shutdown and a foreign auth token."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

from dynamo_ray.actors.ray_cluster import local_ray
from dynamo_ray.errors import UnavailableError

RAY_S_WORDS = "The current node timed out during startup. This could happen because ..."


@pytest.mark.parametrize("failures", [1, 2])
def test_slow_ray_start_is_retried_once(failures: int, monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[str] = []

    def init(_temp_dir: str, **options: Any) -> None:
        begun.append(_temp_dir)
        if len(begun) <= failures:
            raise Exception(RAY_S_WORDS)

    monkeypatch.setattr(ray, "init", init)
    monkeypatch.setattr(local_ray.atexit, "register", lambda *_: None)
    monkeypatch.setattr(local_ray, "keep_token_private", lambda make: None)
    ended: list[dict[str, Any]] = []
    monkeypatch.setattr(local_ray, "end", ended.append)
    if failures == 2:
        with pytest.raises(UnavailableError, match="this machine is overloaded"):
            local_ray.start_here()
    else:
        local_ray.start_here()
    for folder in begun:
        Path(folder).rmdir()
    assert len(set(begun)) == 2 and ended == [{"temp_dir": one} for one in begun[:failures]]


STUBBORN = """
import signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("ready", flush=True)
time.sleep(60)
"""


@pytest.fixture
def stubborn(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """A process that looks like part of the Ray cluster in `tmp_path` and ignores SIGTERM."""
    command = [sys.executable, "-c", STUBBORN, f"--log_dir={tmp_path}/logs"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None and process.stdout.readline() == "ready\n"
        yield process
        process.kill()


def test_a_process_that_hangs_when_ray_shuts_down_is_killed(
    stubborn: subprocess.Popen[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_ray, "STOP_S", 0.2)
    monkeypatch.setattr(ray, "shutdown", lambda: None)
    local_ray._stop_local(str(tmp_path), os.getpid() + 1)  # as if called in a forked child
    assert stubborn.poll() is None and tmp_path.exists()
    local_ray._stop_local(str(tmp_path), os.getpid())
    assert stubborn.wait(5) == -9 and not tmp_path.exists()


def test_ray_processes_are_found_without_proc_file_system(
    stubborn: subprocess.Popen[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ray's processes are also found on systems without /proc, such as macOS."""
    found = local_ray._pids_of(str(tmp_path))
    monkeypatch.setattr(local_ray, "PROC", tmp_path / "none")
    assert local_ray._pids_of(str(tmp_path)) == found == {stubborn.pid}
    assert local_ray._pids_of(str(tmp_path / "other")) == set()


def test_auth_token_of_another_ray_cluster_is_removed_from_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RAY_AUTH_TOKEN is unset, because Ray would prefer it to our token file."""
    monkeypatch.setenv("RAY_AUTH_TOKEN", "0" * 64)
    begun = {"temp_dir": str(tmp_path), "token_path": str(tmp_path / "token")}
    assert "RAY_AUTH_TOKEN" not in local_ray._environment(begun)
    for name in (*local_ray._settings_of(begun), "RAY_ENABLE_UV_RUN_RUNTIME_ENV"):
        monkeypatch.setenv(name, "")  # so that monkeypatch restores it
    local_ray.use(begun)
    assert "RAY_AUTH_TOKEN" not in os.environ
    assert os.environ["RAY_AUTH_TOKEN_PATH"] == begun["token_path"]
