"""Tests that each error a user can meet gives an exit code and one line, never a traceback."""

from pathlib import Path

import pytest

from cli.exits import CommandError, Exit, exit_status_of
from dynamo_ray import errors
from dynamo_ray.core.settings import SettingsError
from tests.cli.conftest import Command

CODES = [
    (errors.UnavailableError(2, 1), 4),
    (errors.OverloadedError(0.1), 4),
    (errors.OperationTimeoutError(2, 1, maybe_applied=True), 5),
    (errors.OperationTimeoutError(2, 1, maybe_applied=False), 4),
    (errors.ConflictError((b"a", b"b")), 6),
    (errors.ConditionFailedError(7, b"theirs", 0), 10),
    (errors.LockBusyError(b"k", b"vm:7"), 10),
    (errors.LockLostError(b"k", "why"), 9),
    (errors.DecodeError("k", "json", "why"), 1),
    (errors.NotANumberError(7, b"text"), 1),
    (errors.ClusterNotFoundError("no cluster"), 7),
    (errors.AuthenticationError("wrong token"), 7),
    (errors.ClusterExistsError("it runs"), 8),
    (errors.UnsafeChangeError([1, 2], 2), 8),
    (errors.DataDirectoryError("another's"), 8),
    (errors.BackupError("no room"), 1),
    (errors.BackupNotFoundError("none"), 3),
    (errors.BackupRefusedError("damaged"), 8),
    (errors.BadRequestError("r is 4"), 2),
    (SettingsError("n is 0"), 2),
    (errors.InvalidContextError(), 1),
    (errors.KeyTooLargeError(1024, 2000), 1),
    (errors.ValueTooLargeError(1024, 2000), 1),
    (errors.TooManySiblingsError(1024), 1),
    (errors.ClosedError("closed"), 1),
    (errors.BatchError({"k": errors.UnavailableError(1, 0)}), 1),
    (PermissionError(13, "Permission denied"), 1),
    (CommandError(Exit.REFUSED, "not this one"), 8),
    (KeyboardInterrupt(), 130),
]


@pytest.mark.parametrize("error, code", CODES, ids=lambda one: type(one).__name__)
def test_failing_command_prints_one_line_and_exits_with_the_code_for_its_error_type(
    error: BaseException, code: int, dr: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(target: object) -> None:
        raise error

    monkeypatch.setattr("cli.keys.get.connected", fail)
    done = dr("get", "k")
    assert done.code == code and done.out == b""
    assert code == 130 or (done.err.startswith("error: ") and done.err.count("\n") == 1)


def test_every_library_error_has_a_tested_exit_code() -> None:
    known = {type(error) for error, _ in CODES}
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type)]
    assert {kind for kind in kinds if errors.DynamoError in kind.__bases__} <= known


def test_internal_error_exits_1_and_says_how_to_get_traceback(
    dr: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(target: object) -> None:
        raise RuntimeError("nobody thought of this")

    monkeypatch.setattr("cli.keys.get.connected", fail)
    done = dr("get", "k")
    assert done.code == 1 and "DYNAMO_RAY_TRACEBACK=1" in done.err


def test_ray_error_is_reported_in_one_line() -> None:
    kind = type("RayError", (Exception,), {"__module__": "ray.exceptions"})
    ending = exit_status_of(kind("no raylet\nand forty lines more"))
    assert ending is not None
    assert (ending.code, ending.sentence) == (7, "Ray: no raylet")


def test_deleted_working_directory_is_reported(
    dr: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    done = dr("backup", "list", "backups")
    assert done.code == 1 and "the current folder was deleted" in done.err


def test_wrapped_keyboard_interrupt_is_treated_as_interrupt() -> None:
    wrapped = RuntimeError("Error calling __set_name__")
    wrapped.__cause__ = KeyboardInterrupt()
    assert exit_status_of(wrapped) == exit_status_of(KeyboardInterrupt())
