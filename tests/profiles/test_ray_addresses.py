"""Tests of when RAY_ADDRESS rules out the cluster of a profile. Nothing connects anywhere."""

import pytest

from dynamo_ray.profiles.files import Profile
from dynamo_ray.profiles.ray_addresses import other_ray

IN_OWN_RAY = Profile("carts", "00", [], "", ray_address="198.51.100.1:6379")
LAUNCHED = Profile("carts", "00", [], "", ray={"address": "[::ffff:127.0.0.1]:7000"})


@pytest.mark.parametrize(
    ("profile", "same", "other"),
    [
        (IN_OWN_RAY, "198.51.100.1:6379", "198.51.100.2:6379"),
        (IN_OWN_RAY, "ray://198.51.100.1:10001", "ray://localhost:10001"),
        (IN_OWN_RAY, "https://198.51.100.1", "https://198.51.100.2"),
        (IN_OWN_RAY, "127.0.0.1:6379", "127.0.0.1:6380"),
        (LAUNCHED, "localhost:7000", "localhost:6379"),
        (LAUNCHED, "127.0.0.1:7000", "http://127.0.0.1:8265"),
        (LAUNCHED, "local", "198.51.100.1:7000"),
    ],
)
def test_only_another_head_rules_it_out(profile, same, other, monkeypatch):
    for address, expected in ((same, ""), (other, other)):
        monkeypatch.setenv("RAY_ADDRESS", address)
        assert other_ray(profile) == expected


def test_auto_means_the_ray_of_ray_start_if_there_is_one(tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    monkeypatch.setenv("RAY_ADDRESS", "auto")
    assert other_ray(LAUNCHED) == ""
    (tmp_path / "ray").mkdir()
    (tmp_path / "ray/ray_current_cluster").write_text("198.51.100.1:6379")
    assert (other_ray(LAUNCHED), other_ray(IN_OWN_RAY)) == ("auto", "")
