"""Tests of the layout of `--help`, and of the suggestions for an unknown command."""

import re

import pytest
import typer

from cli.help import SYNONYMS, paths_of
from cli.main import _application
from tests.cli.conftest import ROOT, Command

PATHS = paths_of(typer.main.get_command(_application()))
GROUPS = sorted({path.rpartition(" ")[0] for path in PATHS})


def sections(text: bytes) -> dict[str, dict[str, str]]:
    """Parse plain help into {title: {first word of an entry: the rest of it}}."""
    joined = re.sub(r"\n {3,}", " ", text.decode())
    return {
        title: dict(re.findall(r"^  (\S+) +(.*)", body, re.MULTILINE))
        for title, body in re.findall(r"^(\w.*):\n((?:  .*\n)+)", joined, re.MULTILINE)
    }


def test_commands_are_grouped_as_in_the_manual(dr: Command) -> None:
    manual = [
        (part.splitlines()[0], names)
        for part in (ROOT / "docs/reference/cli.md").read_text().split("\n## ")
        if (names := set(re.findall(r"### dynamo-ray (\S+)", part)))
    ]
    shown = [(title, set(rows)) for title, rows in sections(dr("--help").out).items()]
    assert shown[2:] == manual


@pytest.mark.parametrize("group", GROUPS)
def test_every_command_is_listed_with_a_whole_sentence(group: str, dr: Command) -> None:
    shown = sections(dr(*group.split(), "--help").out)
    summaries = {name: text for rows in shown.values() for name, text in rows.items()}
    for parent, _, name in (path.rpartition(" ") for path in PATHS):
        assert parent != group or re.fullmatch(r"[A-Z].*[^.]\.", summaries[name])


def test_help_groups_options_into_sections_also_when_piped(dr: Command) -> None:
    shown = sections(dr("put", "--help").out)
    assert "--strict" in shown["Quorum"] and "--token" in shown["Which cluster"]


def test_command_synonyms_point_to_real_commands_and_are_not_commands_themselves() -> None:
    assert SYNONYMS.keys().isdisjoint(PATHS) and {*SYNONYMS.values()} <= {*PATHS}


@pytest.mark.parametrize(
    "typed, meant",
    [
        ("set", "'put'"),
        ("restore", "'backup restore'"),
        ("restor", "'backup restore'"),
        ("remove", "'delete' or 'node remove'"),
        ("stauts", "'status'"),
        ("node list", "'status'"),
        ("node status", "'status'"),
        ("node drian", "'node drain'"),
        ("ring rebalance", "'ring commit'"),
    ],
)
def test_unknown_command_gets_a_suggestion(typed: str, meant: str, dr: Command) -> None:
    done = dr(*typed.split())
    assert done.code == 2 and f"No such command {typed!r}. Did you mean {meant}?" in done.err
