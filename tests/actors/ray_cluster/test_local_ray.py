"""Tests of the local Ray cluster: failed starts, its token, and what its end kills."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import ray

from dynamo_ray.actors.ray_cluster import local_ray, ray_processes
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
    script = tmp_path / "my packages/ray/_private/log_monitor.py"
    script.parent.mkdir(parents=True)
    script.write_text(STUBBORN)
    command = [sys.executable, "-u", str(script), f"--log_dir={tmp_path}/logs"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None and process.stdout.readline() == "ready\n"
        yield process
        process.kill()


@pytest.mark.extended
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
    monkeypatch.setattr(ray_processes, "PROC", tmp_path / "none")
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


@pytest.mark.extended
@pytest.mark.parametrize("has_proc", [True, False])
def test_programs_that_only_name_rays_files_outlive_it(
    has_proc: bool, stubborn: subprocess.Popen[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_ray, "STOP_S", 0.2)
    if not has_proc:
        monkeypatch.setattr(ray_processes, "PROC", tmp_path / "none")
    (log := tmp_path / "raylet.out").touch()
    python, flag = [sys.executable, "-Sc", "input()"], f"--log_dir={tmp_path}/logs"
    commands = [
        ["tail", "-f", str(log)],
        ["sh", "-c", f"test -d {tmp_path}/logs; cat; true"],
        [*python, flag],
        [*python, "/ray/_private/log_monitor.py", flag],
        ["sh", "-c", "read line", "/ray/raylet/raylet", flag],
        [*python, "ray.util.client.server"],
    ]
    options: Any = {"stdin": subprocess.PIPE, "env": {**os.environ, "RAY_TMPDIR": str(tmp_path)}}
    with ExitStack() as stack:
        others = [stack.enter_context(subprocess.Popen(one, **options)) for one in commands]
        for one in others:
            stack.callback(one.kill)
        local_ray.end({"temp_dir": str(tmp_path)})
        assert stubborn.wait(5) == -signal.SIGKILL
        assert [one.args for one in others if one.poll() is not None] == []


def test_a_later_process_with_the_id_of_one_of_rays_is_not_taken_for_it(
    stubborn: subprocess.Popen[str], tmp_path: Path
) -> None:
    (known,) = ray_processes.find(str(tmp_path))
    assert ray_processes.find("/elsewhere", {known}) == {known}
    assert ray_processes.find("/elsewhere", {known._replace(started=b"1")}) == set()


def replace_ray(script: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `launch` run a shell script in Ray's temporary directory, in place of `ray start`."""
    monkeypatch.setenv("HOME", str(folder / "user"))
    monkeypatch.setattr(local_ray, "PARENT", str(folder / "tmp"))
    monkeypatch.setattr(local_ray, "RAY_COMMAND", ("sh", "-ec", f'cd "$RAY_TMPDIR"; {script}'))


FAILING = """
mkdir -p session_latest/logs; cd session_latest/logs
echo '[2026-01-01 10:00:00,001 I 7 7] (raylet) main.cc:1: Starting' > raylet.out
echo '[2026-01-01 10:00:00,002 C 7 7] (raylet) main.cc:2:  Check failed: no port' >> raylet.out
echo 'Exception: something' >&2; false
"""


def test_failed_starts_name_the_cause_and_keep_the_last_five_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_ray(FAILING, tmp_path, monkeypatch)
    logs = []
    for _ in range(7):
        with pytest.raises(UnavailableError, match=r"\(raylet.out: no port\)") as failure:
            local_ray.launch()
        logs.append(Path(str(failure.value).partition("logs in ")[2], "raylet.out"))
    assert [one.exists() for one in logs] == [False] * 2 + [True] * 5
    assert len([*tmp_path.glob("tmp/*")]) == 1 and not [*tmp_path.glob("user/.ray/*")]


@pytest.mark.parametrize("is_writable", [True, False])
def test_token_is_in_the_home_directory_if_possible_until_ray_ends(
    is_writable: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_ray("echo 127.0.0.1:1 > ray_current_cluster", tmp_path, monkeypatch)
    if not is_writable:
        (tmp_path / "user").touch()
    instance = local_ray.launch()
    token = Path(instance["token_path"])
    assert token.is_relative_to(tmp_path / ("user/.ray" if is_writable else "tmp"))
    assert token.stat().st_mode & 0o777 == 0o600
    local_ray.end(instance)
    assert not token.exists()
