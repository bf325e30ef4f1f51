"""An exit code tells what the store did, also if stdout or stderr cannot be written."""

import io
import os
import sys
from contextlib import ExitStack

import pytest
import typer

from cli.help import paths_of
from cli.main import _application, run
from cli.registration import ONLY_PRINT

pytestmark = [
    pytest.mark.extended,
    pytest.mark.usefixtures("carts"),
    pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full"),
]
PARTITIONS = 8


@pytest.fixture
def broken(monkeypatch):
    """A function that runs a command with one stream broken, and returns its exit code."""

    def command(line, name, how="full"):
        number = {"stdout": 1, "stderr": 2}[name]
        with ExitStack() as stack:
            patch, saved = stack.enter_context(monkeypatch.context()), os.dup(number)
            stack.callback(os.close, saved)
            stack.callback(os.dup2, saved, number)
            if how == "pipe":
                reader, writer = os.pipe()
                os.close(reader)
            else:
                writer = os.open("/dev/full", os.O_WRONLY)
            os.dup2(writer, number)
            os.close(writer)
            raw = io.FileIO(number, "w", closefd=False)
            stream = io.TextIOWrapper(raw, write_through=how == "unbuffered")
            patch.setattr(sys, name, None if how == "closed" else stream)
            patch.setattr(sys, f"__{name}__", stream)
            with pytest.raises(SystemExit) as ended:
                run(line.split())
            getattr(sys, name).flush()  # as Python does last, and would then exit with 120
        return ended.value.code

    return command


@pytest.mark.parametrize("how", ["full", "unbuffered", "pipe", "closed"])
@pytest.mark.parametrize("name", ["stdout", "stderr"])
def test_exit_code_of_a_change_is_that_of_the_store(broken, dr, name, how, tmp_path):
    key = f"{name}-{how}"
    for line, code in {
        f"add {key}": 0,
        f"put --exact --if-absent {key}-job me": 0,
        f"put --exact --if-absent {key}-job you --json": 10,
        f"put {key} v --json": 0,
        f"dump {tmp_path}/all.ndjson --prefix {key} --json": 0,
        f"delete --prefix {key} --yes --json": 0,
        f"wait {key}": 0,
        f"get {key}": 3,
        "get --no-such-option": 2,
    }.items():
        assert broken(line, name, how) == code, line
    assert dr("get", f"{key}-job", "--exact").out.endswith(b"me")
    assert dr("add", key).out == b"2\n"


@pytest.mark.parametrize("how", ["full", "unbuffered", "closed"])
def test_command_that_only_prints_fails_if_that_is_lost(broken, dr, capsysbinary, how):
    dr("put", "shown", "v")
    for line in (
        *("get shown", "get --prefix shown", "keys", "dump -", "ring", "usage", "token"),
        *("status --watch 0.1", "--version", "--help", "put --help"),
    ):
        assert broken(line, "stdout", how) == 1, line
        said = capsysbinary.readouterr().err.decode()
        assert said.count("error: cannot write to the standard output") == 1, line


def test_lost_messages_fail_only_a_dry_run(broken, dr):
    dr("put", "planned", "v")
    assert broken("delete --prefix planned --dry-run", "stderr") == 1
    assert broken("dump - --prefix planned", "stderr") == 0


def test_question_that_nobody_sees_is_not_asked(broken, dr, monkeypatch):
    dr("put", "asked", "v")
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    assert broken("delete --prefix asked", "stderr") == 1
    assert dr("get", "asked").code == 0


def test_lost_result_of_a_change_is_reported(broken, capsysbinary):
    assert broken("add warned", "stdout") == 0
    assert b"warning: cannot write to the standard output" in capsysbinary.readouterr().err


def test_commands_that_only_print_exist():
    assert not ONLY_PRINT - set(paths_of(typer.main.get_command(_application())))
