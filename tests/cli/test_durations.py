"""Tests of durations with units, which every option and setting for a time takes."""

from functools import reduce
from inspect import signature

import pytest
import typer

from cli.cluster.setting_values import parse_settings
from cli.cluster.start_options import _follow_machines_from
from cli.durations import seconds_of
from cli.help import paths_of
from cli.main import _application
from tests.cli.conftest import Command

NOT_TIMES = {"weight"}


@pytest.mark.parametrize(
    ("text", "seconds"),
    {
        **{"90": 90, "0.5": 0.5, "1e3": 1000, "inf": float("inf"), "30s": 30, "500ms": 0.5},
        **{"10m": 600, "2h": 7200, "7d": 604_800, "1.1h": 3960, "1h30m": 5400},
    }.items(),
)
def test_duration_is_seconds_or_has_units(text: str, seconds: float) -> None:
    assert seconds_of(text) == seconds


@pytest.mark.parametrize("text", ["", "m", "10M", "10min", "1h30", "-5m", "1.2.3h", "1,5h"])
def test_unclear_duration_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        seconds_of(text)


def test_every_number_with_a_fraction_is_a_duration_with_units_or_a_weight() -> None:
    checked, whole = 0, typer.main.get_command(_application())
    for path in paths_of(whole):
        command = reduce(lambda group, name: group.commands[name], path.split(), whole)
        for one in command.params:
            hint = getattr(signature(command.callback).parameters.get(one.name), "annotation", None)
            if hint in (float, float | None) and one.name not in NOT_TIMES:
                assert one.process_value(typer.Context(command), "0.05m") == 3, (path, one.name)
                assert "10m" in one.help
                checked += 1
    assert checked > 20


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("get k --timeout 2h", "'--timeout': 2h is too long; give at most 3599s"),
        ("lock k --ttl 2d true", "2d is too long; give at most 1d"),
        ("lock k --ttl 500ms true", "500ms is too short; give at least 1s"),
        ("lock k --wait nan true", "'nan' is not a duration"),
        ("renew k -1", "-1 is too short; give at least 0.001s"),
        ("put k v --ttl soon", "'soon' is not a duration; give seconds, or a time such as 10m"),
        ("start --set grace_s=soon --dry-run", "or with a unit as in 10m"),
        ("start --follow-machines nan --dry-run", "follow_machines"),
        ("start --follow-machines soon --dry-run", "seconds or a time such as 10m"),
    ],
)
def test_invalid_duration_is_explained(dr: Command, arguments: str, message: str) -> None:
    refused = dr(*arguments.split())
    assert refused.code == 2 and message in refused.err


def test_settings_and_follow_machines_take_units() -> None:
    found = parse_settings(["times.grace_s=7d", "timeout_s=1.5"])
    assert found == {"times": {"grace_s": 604_800, "timeout_s": 1.5}}
    assert _follow_machines_from("10m") == _follow_machines_from("600") == 600


@pytest.mark.extended
@pytest.mark.usefixtures("carts")
def test_lifetime_with_a_unit_reaches_the_key(dr: Command) -> None:
    assert dr("put", "k", "v", "--exact", "--ttl", "10m").code == 0
    assert 500 < dr("get", "k", "--exact", "--json").json["left_s"] < 610
    assert dr("renew", "k", "2h").code == 0
    assert 7100 < dr("get", "k", "--exact", "--json").json["left_s"] < 7300
