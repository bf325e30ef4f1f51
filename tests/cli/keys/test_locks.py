"""Tests of `dynamo-ray lock` with real processes: exclusion, release and loss of the lock."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cli.conftest import IN_A_PROCESS, ROOT, Command
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

Begin = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def begin() -> Iterator[Begin]:
    """A function that starts `dynamo-ray lock …` in a background process."""
    processes = []

    def command(*arguments: str) -> subprocess.Popen[str]:
        code = IN_A_PROCESS.format(root=str(ROOT))
        process = subprocess.Popen(
            [sys.executable, "-c", code, "lock", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        processes.append(process)
        return process

    yield command
    for process in processes:
        process.terminate()
        process.communicate(timeout=60)


def written(file: Path) -> str:
    """Wait until the file holds a complete line, and return its text."""
    deadline = time.monotonic() + 100
    while not (file.exists() and file.read_text().endswith("\n")):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return file.read_text().strip()


def runs(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    status = Path(f"/proc/{pid}/stat")
    return status.exists() and status.read_text().rpartition(")")[2].split()[0] != "Z"


def test_command_runs_under_lock_and_its_exit_code_is_returned(
    dr: Command, carts: Threaded, begin: Begin, tmp_path: Path
) -> None:
    began, go_on = tmp_path / "began", tmp_path / "go on"
    script = f"echo x > '{began}'; until [ -e '{go_on}' ]; do sleep 0.05; done; echo done; exit 7"
    first = begin("l-one", "--ttl", "3", "--", "sh", "-c", script)
    written(began)
    holder = dr("get", "l-one", "--exact").out.decode()
    assert f":{first.pid}:" in holder
    taken = dr("lock", "l-one", "--", "true")
    assert taken.code == 10 and f"the lock 'l-one' is held by {holder}" in taken.err
    time.sleep(4)  # longer than the lock's TTL, so it must have been renewed
    assert dr("get", "l-one", "--exact").out.decode() == holder
    go_on.touch()
    out, err = first.communicate(timeout=100)
    assert (first.returncode, out, err) == (7, "done\n", "")
    assert dr("get", "l-one", "--exact").code == 3


def test_lock_with_the_wait_option_runs_its_command_once_the_holder_releases_the_lock(
    dr: Command, carts: Threaded, begin: Begin, tmp_path: Path
) -> None:
    began = tmp_path / "began"
    begin("l-next", "--", "sh", "-c", f"echo x > '{began}'; sleep 1")
    written(began)
    second = begin("l-next", "--wait", "100", "--", "echo", "mine")
    assert second.communicate(timeout=200)[0] == "mine\n" and second.returncode == 0


def test_the_command_is_ended_if_the_lock_is_lost(
    dr: Command, carts: Threaded, begin: Begin, tmp_path: Path
) -> None:
    """Losing the lock kills the command and its children, even if they ignore SIGTERM."""
    inner = tmp_path / "inner"
    script = f"trap '' TERM; sleep 1000 & echo $! > '{inner}'; wait; sleep 1000"
    first = begin("l-lost", "--ttl", "3", "--", "sh", "-c", script)
    pid = int(written(inner))
    dr("delete", "l-lost", "--exact")
    _, err = first.communicate(timeout=100)
    assert first.returncode == 9 and "the lock 'l-lost' is lost: it has expired, or" in err
    assert not runs(pid)


def test_sigterm_ends_command_and_releases_lock(
    dr: Command, carts: Threaded, begin: Begin, tmp_path: Path
) -> None:
    began = tmp_path / "began"
    first = begin("l-term", "--", "sh", "-c", f"echo x > '{began}'; exec sleep 1000")
    written(began)
    first.send_signal(signal.SIGTERM)
    first.communicate(timeout=100)
    assert first.returncode == 128 + signal.SIGTERM
    assert dr("get", "l-term", "--exact").code == 3


def test_command_run_under_a_lock_gets_terminal_input_and_ctrl_c(
    dr: Command, carts: Threaded, tmp_path: Path
) -> None:
    """The command can read from the terminal, and Ctrl-C stops it."""
    received = tmp_path / "heard"
    script = f"read word; echo \"$word\" > '{received}'; exec sleep 1000"
    pid, terminal = pty.fork()
    if not pid:
        code = IN_A_PROCESS.format(root=str(ROOT))
        words = "lock", "l-tty", "--", "sh", "-c", script
        os.execv(sys.executable, [sys.executable, "-c", code, *words])
    os.write(terminal, b"hello\n")
    assert written(received) == "hello"
    assert b":%d:" % pid in dr("get", "l-tty", "--exact").out
    os.write(terminal, b"\x03")
    _, status = os.waitpid(pid, 0)
    os.close(terminal)
    assert os.waitstatus_to_exitcode(status) == 128 + signal.SIGINT
    assert dr("get", "l-tty", "--exact").code == 3


def test_lock_is_not_taken_if_the_command_to_run_does_not_exist(
    dr: Command, carts: Threaded
) -> None:
    none = dr("lock", "l-none", "--", "no-such-program-here")
    assert none.code == 2 and "command not found: 'no-such-program-here'" in none.err
    assert dr("lock", "l-none").code == 2
    assert dr("get", "l-none", "--exact").code == 3


def test_command_is_terminated_before_its_lock_expires_if_renewal_fails(
    fragile: Threaded, begin: Begin, tmp_path: Path
) -> None:
    beats = tmp_path / "beats"
    script = f"while :; do date +%s >> '{beats}'; sleep 0.1; done"
    first = begin("l-cut", "--ttl", "6", "--", "sh", "-c", script)
    written(beats)
    for name in tuple(fragile.cluster.nodes):
        fragile.run(fragile.cluster.kill_node(name))
    lost = time.time()
    _, err = first.communicate(timeout=100)
    assert first.returncode == 9 and "it could not be renewed" in err
    assert int(written(beats).splitlines()[-1]) <= lost + 6, "the command outlived its lock"
