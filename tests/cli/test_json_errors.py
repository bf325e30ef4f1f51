"""Tests of what a failed command prints with --json."""

import pytest

from tests.cli.conftest import Command
from tests.support.loopback import Threaded


@pytest.mark.parametrize(
    "line, error",
    [
        ("status -c unknown", "cannot_connect"),
        ("node drain n1 -c unknown", "cannot_connect"),
        ("get", "usage"),
        ("status --no-such-option", "usage"),
        ("node list", "usage"),
    ],
)
def test_error_is_printed_as_json(line: str, error: str, dr: Command) -> None:
    done, plain = dr(*line.split(), "--json"), dr(*line.split())
    assert (done.json["error"], done.json["exit_code"]) == (error, done.code)
    assert done.json["message"] and done.json["message"] in done.err
    assert (plain.code, plain.out, plain.err) == (done.code, b"", done.err)


@pytest.mark.extended
def test_failing_command_prints_no_json_error_after_a_json_result(
    dr: Command, carts: Threaded
) -> None:
    done = dr("get", "missing", "--json")
    assert done.code == 3 and "error" not in done.json


def test_key_that_looks_like_the_json_option_does_not_switch_it_on(dr: Command) -> None:
    assert dr("get", "-c", "unknown", "--", "--json").out == b""
