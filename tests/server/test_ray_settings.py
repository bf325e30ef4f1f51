"""Tests of the warnings about the settings of the Ray cluster that runs the members."""

import pytest

from dynamo_ray.server.ray_settings import missing

RIGHT = {
    "RAY_gcs_rpc_server_reconnect_timeout_s": "86400",
}


def test_correct_ray_settings_give_no_warning() -> None:
    assert missing(RIGHT) == []
    assert missing(RIGHT, 0, 0) == missing(RIGHT, -998, -998) == missing(RIGHT, 1000, 1000) == []


@pytest.mark.parametrize(
    ("settings", "scores", "said"),
    [
        ({"RAY_gcs_rpc_server_reconnect_timeout_s": "no"}, (), "members stop 60 s after"),
        ({}, (1000, 0), "oom_score_adj 1000"),
        ({"RAY_gcs_rpc_server_reconnect_timeout_s": "60"}, (), "members stop 60 s after"),
    ],
)
def test_wrong_ray_setting_gives_a_warning_with_the_remedy(
    settings: dict[str, str], scores: tuple[int, ...], said: str
) -> None:
    [sentence] = missing(RIGHT | settings, *scores)
    assert said in sentence and "start Ray with" in sentence and len(sentence) < 200


def test_ray_without_authentication_gives_a_warning() -> None:
    (sentence,) = missing(RIGHT, is_open=True)
    assert "requires no token" in sentence and "start Ray with RAY_AUTH_MODE=token" in sentence


def test_all_wrong_ray_settings_are_reported() -> None:
    assert len(missing({}, 1000, 0, is_open=True)) == 3
