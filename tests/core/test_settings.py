"""Tests of the cluster settings: defaults, serialisation and validation errors."""

from copy import deepcopy
from typing import Any

import pytest

from dynamo_ray.core.settings import Limits, Settings, SettingsError, Times, settings_from


def test_default_quorum_is_the_common_one_of_the_dynamo_paper() -> None:
    settings = Settings()
    assert (settings.n, settings.r, settings.w) == (3, 2, 2)
    assert settings.durability == "synced"


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"n": 0}, "n is 0"),
        ({"n": 17, "r": 1, "w": 1}, "n is 17"),
        ({"r": 0}, "r is 0"),
        ({"r": 4}, "r is 4"),
        ({"w": 4}, "w is 4"),
        ({"n": 1}, "r is 2"),
        ({"partitions": 0}, "partitions is 0"),
        ({"partitions": 65_537}, "partitions is 65537"),
        ({"durability": "maybe"}, "'maybe'"),
        ({"limits": Limits(key_bytes=0)}, "key_bytes"),
        ({"times": Times(tick_s=-1.0)}, "tick_s"),
    ],
)
def test_settings_error_names_the_invalid_setting(given: dict[str, Any], named: str) -> None:
    with pytest.raises(SettingsError, match=named):
        Settings(**given)


def test_settings_survive_conversion_to_a_dict_and_back() -> None:
    settings = Settings(
        n=5, r=3, w=4, limits=Limits(key_bytes=9), times=Times(tick_s=0.5), durability="synced"
    )
    assert settings_from(settings.to_dict()) == settings
    assert settings_from({}) == Settings()


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"m": 3}, "a cluster has no setting 'm'; use one of n, r, w, partitions"),
        ({"limits": {"keys": 3}}, "limits has no setting 'keys'; use one of key_bytes"),
        ({"times": {"when": 1}}, "times has no setting 'when'; use one of timeout_s"),
        ({"n": "3"}, "has the wrong type"),
        ({"limits": 7}, "has the wrong type"),
    ],
)
def test_unknown_or_mistyped_setting_is_refused(given: dict[str, Any], told: str) -> None:
    before = deepcopy(given)
    with pytest.raises(SettingsError, match=told):
        settings_from(given)
    assert given == before
