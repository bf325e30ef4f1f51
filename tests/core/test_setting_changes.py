"""Tests of the rules for changing settings, and of their table in the docs."""

import re
from pathlib import Path

import pytest

from dynamo_ray.core.setting_changes import (
    FIXED,
    ONLY_UP,
    changed,
    differences,
    flat,
    nested,
    steps,
    weakenings,
    with_values,
)
from dynamo_ray.core.settings import MIB, Settings, SettingsError

OLD = Settings(durability="written")  # at which most changes are a risk
PAGE = (Path(__file__).parents[2] / "docs/reference/settings.md").read_text("utf-8")


def verdict(name, value):
    try:
        return "force" if any(weakenings(OLD, changed(OLD, nested({name: value})))) else "yes"
    except SettingsError:
        return "no"


@pytest.mark.parametrize("name", flat(OLD))
def test_documented_table_matches_how_each_setting_can_change(name):
    usual = flat(OLD)[name]
    if name == "durability":
        less, more = "memory", "synced"
    elif name == "redis_consistency":
        less, more = "per_key", "strict"
    else:
        step = 1 if isinstance(usual, int) else 0.01
        less, more = usual - step, usual + step
    expected = {
        ("yes", "yes"): "yes",
        ("force", "yes"): "yes; down with `--force`",
        ("yes", "force"): "yes; up with `--force`",
        ("no", "yes"): f"only up: {ONLY_UP.get(name)}",
        ("no", "no"): f"no: {FIXED.get(name)}",
    }[verdict(name, less), verdict(name, more)]
    assert re.findall(rf"^\| `{name}` \|.*\| (.*) \|$", PAGE, re.MULTILINE) == [expected]


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("limits.value_bytes", 16 * MIB, "yes"),
        ("limits.value_bytes", 32 * MIB, "force"),
        ("limits.value_bytes", 33 * MIB, "no"),
        ("limits.batch_bytes", 33 * MIB, "no"),
        ("limits.batch_keys", 999, "no"),
        ("times.tick_s", 1.0, "yes"),
        ("times.tick_s", 100.0, "force"),
        ("r", 4, "no"),
        ("w", 2, "yes"),
    ],
)
def test_settings_change_only_within_their_bounds(name, value, expected):
    assert verdict(name, value) == expected


def test_lowering_r_gives_no_warning_if_read_and_write_quorums_still_overlap():
    assert not any(weakenings(Settings(r=3, durability="written"), OLD))


@pytest.mark.parametrize("frame_mib", [16, 24])
def test_sibling_limit_rises_only_as_far_as_the_frame_size_allows(frame_mib):
    new = with_values(OLD, {"limits": {"value_bytes": 4 * MIB, "frame_bytes": frame_mib * MIB}})
    assert new.limits.sibling_bytes == frame_mib * MIB // 2


def test_frames_do_not_shrink_with_the_limit_on_values():
    tight = with_values(
        Settings(), {"limits.value_bytes": 32 * MIB, "limits.frame_bytes": 64 * MIB}
    )
    assert with_values(tight, {"limits.value_bytes": MIB}).limits.frame_bytes == 128 * MIB
    assert with_values(Settings(), {"limits.value_bytes": 1000}).limits.frame_bytes == 64 * MIB


def test_raising_a_setting_raises_its_dependent_settings_unless_they_are_set_explicitly():
    new = changed(OLD, {"limits": {"value_bytes": 5_000_000}, "times": {"timeout_s": 30}})
    assert (new.limits.sibling_bytes, new.times.timeout_max_s) == (16 * MIB, 30)
    new = changed(OLD, {"limits": {"value_bytes": 5_000_000, "sibling_bytes": 8 * MIB}})
    assert [*differences(OLD, new)] == ["limits.value_bytes"]
    assert changed(new, {"limits": {"value_bytes": 5_000_000}}) == new


@pytest.mark.parametrize("timeout_s", [2, 19, 20, 600])
@pytest.mark.parametrize("linger_s", [2, 7.3, 30])
def test_timeouts_change_in_steps_that_keep_tombstone_removal_safe(timeout_s, linger_s):
    wanted = changed(OLD, {"times": {"timeout_s": timeout_s, "linger_s": linger_s}})
    interrupted = [OLD, steps([OLD], wanted)[0]]
    for first in ([OLD], interrupted):
        running = first
        for step in steps(first, wanted):
            lifetime_s = step.times.timeout_max_s + 2 * step.times.linger_s
            for other in running:
                assert (
                    lifetime_s
                    < other.times.max_message_lifetime_s
                    <= step.times.max_message_lifetime_s
                )
            running = [step]
        assert running == [wanted]


def test_huge_increase_of_the_request_timeout_is_refused_while_the_cluster_is_running():
    with pytest.raises(SettingsError, match="stop the cluster"):
        steps([OLD], changed(OLD, {"times": {"timeout_s": 1e9}}))
