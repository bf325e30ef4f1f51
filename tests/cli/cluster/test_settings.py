"""Tests of the arguments and output of `settings`, `restart` and `start --set`."""

import json

import pytest

from cli.cluster.setting_values import defaults, parse_settings
from dynamo_ray.core.settings import Settings, settings_from
from tests.system.upgrade.test_reconfiguring import ALL, Configured, interrupt


@pytest.fixture
def fake(tmp_path, monkeypatch):
    cluster = Configured(tmp_path / "data", monkeypatch)
    for command in ("settings", "restart"):
        monkeypatch.setattr(
            f"cli.cluster.{command}.attached", lambda *_, **__: cluster.place.config
        )
    return cluster


def test_every_setting_can_be_given_on_the_command_line():
    texts = [f"{name}={value}" for name, value in defaults().items()]
    assert settings_from(parse_settings(texts)) == Settings()


def test_settings_change_shows_its_plan_and_requires_confirmation(dr, fake):
    assert "limits.sibling_bytes: " in dr("settings", "value_bytes=5MB", "--dry-run").err
    assert dr("settings", "value_bytes=5MB").code == 2 and not fake.done
    assert dr("settings", "value_bytes=5MB", "--yes").code == 0 and fake.done == ALL
    assert json.loads(dr("settings", "--json").out)["settings"]["limits.value_bytes"] == 5_000_000
    interrupt(fake, r=3)
    assert dr("settings").code == 9
    assert dr("restart", "--yes").code == dr("settings").code == 0


@pytest.mark.parametrize(
    ("command", "told"),
    [
        ("settings value_byte=1", "did you mean limits.value_bytes?"),
        ("settings value_bytes=big", "like limits.value_bytes=8MB"),
        ("settings timeout_s=nan", "must be above 0"),
        ("settings r", "like r=2"),
        ("settings w=3", "W copies"),
        ("settings durability=fsync", "one of memory"),
        ("restart n9", "choose from n1"),
        ("start x --r 1 --set r=2", "twice"),
        ("start x --set key_bytes=1MB", "65535"),
    ],
)
def test_invalid_settings_and_member_names_are_explained(dr, fake, command, told):
    done = dr(*command.split(), "--dry-run")
    assert done.code == 2 and told in done.err
