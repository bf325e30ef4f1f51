"""Tests of `dynamo-ray lock` with real processes: exclusion, release and loss of the lock."""

import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cli.keys.supervisor import descendants
from tests.cli.conftest import IN_A_PROCESS, ROOT, Command, soon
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
            start_new_session=True,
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
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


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


LOCK = [sys.executable, "-c", IN_A_PROCESS.format(root=str(ROOT)), "lock"]


@pytest.mark.parametrize("how", ["killed", "suspended", "supervisor killed", "both killed"])
def test_no_process_of_the_job_is_left_when_the_next_holder_starts(
    dr: Command, carts: Threaded, begin: Begin, tmp_path: Path, how: str
) -> None:
    setsid = "" if how == "both killed" else "setsid"
    script = f"trap '' TERM IO; ({setsid} sleep 60 & echo $PPID $$ $! > \"$0\"); sleep 60"
    first = begin(how, "--ttl", "3", "--", "sh", "-c", script, str(tmp_path / "pids"))
    supervisor, *job = map(int, written(tmp_path / "pids").split())
    try:
        if how in ("suspended", "both killed"):
            os.killpg(first.pid, signal.SIGSTOP)
        if how in ("supervisor killed", "both killed"):
            os.kill(supervisor, signal.SIGKILL)
        if how in ("killed", "both killed"):
            os.killpg(first.pid, signal.SIGKILL)
        assert dr("lock", how, "--wait", "30", "--", "true").code == 0
        assert not any(map(runs, job))
    finally:
        first.send_signal(signal.SIGCONT)
        for pid in filter(runs, job):
            os.kill(pid, signal.SIGKILL)
    assert first.wait(100) == (-9 if how in ("killed", "both killed") else 9)


@pytest.mark.parametrize("sent", [signal.SIGTERM, signal.SIGUSR1])
def test_lock_is_held_until_a_daemon_that_outlives_the_command_has_ended(
    dr: Command, carts: Threaded, begin: Begin, tmp_path: Path, sent: signal.Signals
) -> None:
    daemon = f"trap '' TERM; echo $PPID $$ > '{tmp_path}/pids'; exec sleep 60"
    first = begin(sent.name, "--", "sh", "-c", 'setsid sh -c "$0" & wait', daemon)
    command, pid = map(int, written(tmp_path / "pids").split())
    first.send_signal(sent)
    try:
        assert dr("lock", sent.name, "--wait", "0.5", "--", "true").code == 10
        soon(lambda: dr("get", sent.name, "--exact"), lambda _: not runs(command))
    finally:
        os.kill(pid, signal.SIGKILL)
    assert first.wait(100) == 128 + sent
    assert dr("get", sent.name, "--exact").code == 3


def test_a_deleted_lock_ends_the_job_without_waiting_for_a_renewal(
    dr: Command, carts: Threaded, begin: Begin, tmp_path: Path
) -> None:
    first = begin("l-gone", "--ttl", "9000", "--", "sh", "-c", f"echo > '{tmp_path}/x'; sleep 99")
    written(tmp_path / "x")
    dr("delete", "l-gone", "--exact")
    assert first.wait(60) == 9


def test_command_inherits_what_it_would_from_a_shell(carts: Threaded, tmp_path: Path) -> None:
    script = tmp_path / "no-interpreter-line"
    script.write_text(
        'cat "$1" >&3; env | grep -E "^(RAY_|LC_)" | sort\n'
        'exec grep -E "Sig(Ign|Blk)" /proc/$$/status'
    )
    script.chmod(0o755)
    line = 'trap "" HUP; env -i DYNAMO_RAY_HOME="$DYNAMO_RAY_HOME" "$@" "$0" <(echo hello) 3>&1 <&-'
    plain, locked = (
        subprocess.check_output(["bash", "-c", line, str(script), *words], timeout=100)
        for words in ([], [*LOCK, "l-flock", "--"])
    )
    # The last mask is cut to 28 signals, because glibc ignores two higher ones for its own use.
    assert (locked[:-17], locked[-8:]) == (plain[:-17], plain[-8:])
    assert plain.startswith(b"hello\n")


COUNTS_SIGNALS = """
import signal, sys
wanted = signal.SIGINT, signal.SIGTERM
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
open(sys.argv[1] + "/0", "w").write(open("/dev/tty").readline())
for n in "123":
    print(signal.sigtimedwait(wanted, 60).si_signo, file=open(f"{sys.argv[1]}/{n}", "w"))
"""


def test_command_in_a_pipe_reads_the_terminal_and_gets_each_signal_once(
    dr: Command, carts: Threaded, tmp_path: Path
) -> None:
    others = descendants()
    pid, terminal = pty.fork()
    if not pid:
        os.dup2(os.pipe()[0], 0)
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        job = sys.executable, "-c", COUNTS_SIGNALS, str(tmp_path)
        os.execv(sys.executable, [*LOCK, "l-pipe", "--", *job])
    os.write(terminal, b"password\n")
    assert written(tmp_path / "0") == "password"
    # Wait for the process that tells `lock` which signals its whole group has got.
    soon(lambda: dr("version"), lambda _: len(descendants(others)) >= 4)
    os.write(terminal, b"\x03")
    assert written(tmp_path / "1") == "2"
    for name, signum in (("2", 15), ("3", 2)):
        os.kill(pid, signum)
        assert written(tmp_path / name) == str(signum)
    assert os.waitpid(pid, 0)[1] == 0
    os.close(terminal)
