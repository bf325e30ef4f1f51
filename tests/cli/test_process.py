"""Tests of the CLI as a separate process: its imports, signals and standard streams."""

import os
import shlex
import signal
import subprocess
import sys

import pytest

from tests.cli.conftest import IN_A_PROCESS, ROOT, Command
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

# Runs a command, and lists the slow modules that it imported on the last line of stderr.
WATCHED = """
import sys
sys.path.insert(0, {root!r})
from cli.main import run
try:
    run()
finally:
    slow = ("ray", "pyarrow", "rich", "aiohttp", "numpy", "multiprocessing")
    print("loaded:", *(name for name in slow if name in sys.modules), file=sys.stderr)
"""


@pytest.mark.parametrize("arguments", [["--help"], ["get", "--help"], ["start", "--help"]])
def test_help_imports_no_slow_modules(dr_in_a_process: Command, arguments: list[str]) -> None:
    done = dr_in_a_process(*arguments, code=WATCHED)
    assert done.code == 0 and done.err.endswith("loaded:\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments, code",
    [
        (["put", "p", "v"], 0),
        (["get", "p"], 0),
        (["get", "nothing"], 3),
        (["delete", "p"], 0),
        (["status"], 0),
        (["where", "p"], 0),
        (["ring"], 0),
        (["load", str(ROOT / "cli"), "--dry-run"], 0),
        (["dump", "-"], 0),
    ],
)
def test_commands_import_no_slow_modules_if_the_cluster_address_is_saved_locally(
    dr_in_a_process: Command, carts: Threaded, arguments: list[str], code: int
) -> None:
    if arguments[0] == "get" and code == 0:
        assert dr_in_a_process("put", "p", "v").code == 0
    # The profile is enough, so the unreachable RAY_ADDRESS must not be used.
    done = dr_in_a_process(*arguments, code=WATCHED, RAY_ADDRESS="127.0.0.1:1")
    assert done.code == code, done.err
    assert done.err.endswith("loaded:\n")


def test_interrupt_exits_130_without_traceback(carts: Threaded) -> None:
    child = subprocess.Popen(
        [sys.executable, "-c", IN_A_PROCESS.format(root=str(ROOT)), "status", "--watch", "60"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    assert child.stdout is not None
    assert child.stdout.readline().startswith(b"loopback")
    child.send_signal(signal.SIGINT)
    _, err = child.communicate(timeout=280)
    assert child.returncode == 130 and b"Traceback" not in err


# Simulates Ctrl-C while the commands are being imported.
IMPATIENT = """
import os, signal, sys
sys.path.insert(0, {root!r})
signal.signal(signal.SIGINT, signal.default_int_handler)

class Impatient:
    def find_spec(self, name, path, target=None):
        if name == "typer":
            os.kill(os.getpid(), signal.SIGINT)

sys.meta_path.insert(0, Impatient())
from cli.main import run
run()
"""


def test_interrupt_during_imports_exits_130_silently(dr_in_a_process: Command) -> None:
    done = dr_in_a_process("--version", code=IMPATIENT)
    assert (done.code, done.out, done.err) == (130, b"", "")


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_closed_output_pipe_causes_no_traceback(carts: Threaded, monkeypatch, unbuffered) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    read, write = os.pipe()
    child = subprocess.Popen(
        [sys.executable, "-c", IN_A_PROCESS.format(root=str(ROOT)), "ring", "--all"],
        stdout=write,
        stderr=subprocess.PIPE,
    )
    os.close(write)
    os.close(read)
    _, err = child.communicate(timeout=280)
    assert err == b"" and child.returncode in (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "line, code, said",
    [
        ("get nothing >&- 2>&-", 3, ""),
        (
            "put k - <&-",
            2,
            "error: the standard input cannot be read: Bad file descriptor; pass the value as an "
            "argument, or in a readable file with -f\n",
        ),
        (
            "ring --json >/dev/full",
            1,
            "error: cannot write to the standard output: No space left on device\n",
        ),
    ],
)
def test_closed_or_full_standard_streams_cause_no_traceback(
    carts: Threaded, line: str, code: int, said: str
) -> None:
    """A closed or full stream causes no traceback, and no socket reuses its file descriptor."""
    python = [sys.executable, "-c", IN_A_PROCESS.format(root=str(ROOT))]
    done = subprocess.run(
        f"{shlex.join(python)} {line}", shell=True, capture_output=True, timeout=280, check=False
    )
    assert (done.returncode, done.stderr.decode()) == (code, said)


@pytest.mark.slow
def test_json_output_is_utf8_in_any_locale(dr_in_a_process: Command, carts: Threaded) -> None:
    locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    assert dr_in_a_process("put", "é", "ü", **locale).code == 0
    assert dr_in_a_process("get", "é", "--json", **locale).json["values"][0]["utf8"] == "ü"


def test_traceback_is_printed_if_environment_variable_is_set(dr_in_a_process: Command) -> None:
    done = dr_in_a_process("get", "k", DYNAMO_RAY_TRACEBACK="1")
    assert done.code == 7 and "Traceback" in done.err
