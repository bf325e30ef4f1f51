"""Tests of the shell completion of values."""

import pytest

from tests.cli.conftest import Command, known_as
from tests.support.loopback import Threaded

NODES = "n1 n2 n3 n4 n5"


@pytest.mark.extended
@pytest.mark.parametrize(
    "line, offered",
    [
        ("node drain -c carts ", NODES),
        ("-c carts node kill n3", "n3"),
        ("node replace -c carts ", NODES),
        ("ring plan -c carts --remove ", NODES),
        ("logs -c carts ", f"{NODES} c1 c2"),
        ("node add -c carts ", ""),
        ("node drain -c unknown ", ""),
        ("node drain ", ""),  # two clusters run
        ("start --durability ", "memory written synced"),
        ("start --encrypt ", "secret ray off"),
        ("load --format p", "parquet"),
    ],
)
def test_shell_completes_values(
    line: str, offered: str, dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    known_as("other", carts)
    monkeypatch.setenv("_DYNAMO_RAY_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", f"dynamo-ray {line}")
    monkeypatch.setenv("COMP_CWORD", str(line.count(" ") + 1))
    monkeypatch.setattr("cli.completion.ANSWER_S", 60)
    done = dr()
    assert (done.out.decode().split(), done.err) == (offered.split(), "")
