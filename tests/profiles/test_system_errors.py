"""Tests of the profiles on a full disk, without descriptors or permissions, and without a home."""

import errno
import os
import pwd
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

import dynamo_ray
from dynamo_ray.cluster.directory import read_stored
from dynamo_ray.profiles import files, locks, lookup
from dynamo_ray.profiles.files import Profile

CARTS = Profile("carts", "00", ["127.0.0.1:1"], "drc1.secret", "/data/carts")


@pytest.fixture(autouse=True)
def at_home(tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))


def failing(code):
    return Mock(side_effect=OSError(code, os.strerror(code)))


@pytest.mark.parametrize("was_stopped", [True, False])
def test_cluster_starts_and_stops_without_a_free_block(was_stopped, tmp_path, monkeypatch):
    files.save_profile(CARTS)
    if was_stopped:
        files.remove_profile("carts")
    monkeypatch.setattr(files, "write_private", failing(errno.ENOSPC))
    monkeypatch.setattr(os, "write", failing(errno.ENOSPC))
    for port in (20_000, 3):
        started = replace(CARTS, addresses=[f"127.0.0.1:{port}"])
        with locks.starting("carts", "carts"):
            files.note_start(replace(CARTS, addresses=[], token=""))
            files.save_profile(started)
        assert files.load_profile("carts") == started
        with locks.stopping("carts"):
            files.remove_profile("carts")
        assert files.list_profiles() == [] and files.load_stopped("carts").data_dir == "/data/carts"
        assert not any("secret" in one.read_text() for one in tmp_path.rglob("*.json"))
    with pytest.raises(dynamo_ray.DataDirectoryError, match="free some space"):
        files.note_start(replace(CARTS, name="new"))


@pytest.mark.parametrize(
    ("code", "advice"),
    [(errno.EMFILE, "ulimit -n"), (errno.EACCES, "permissions"), (errno.EIO, "its disk")],
)
def test_sound_file_that_cannot_be_opened_is_not_called_damaged(code, advice, tmp_path):
    files.save_profile(CARTS)
    (tmp_path / "CLUSTER.json").touch()
    for call in (
        lambda: dynamo_ray.connect("carts"),
        lambda: lookup.data_dir_to_start("carts"),
        lambda: read_stored(tmp_path),
    ):
        with pytest.raises(dynamo_ray.DynamoError) as raised, pytest.MonkeyPatch.context() as patch:
            patch.setattr(Path, "read_text", failing(code))
            call()
        what, _, remedy = str(raised.value).partition(";")
        assert os.strerror(code) in what and advice in remedy
        assert "remove" not in remedy and "another" not in remedy


def test_user_without_a_home_has_no_profiles(monkeypatch):
    monkeypatch.delenv("DYNAMO_RAY_HOME")
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", Mock(side_effect=KeyError))
    assert files.load_profile("carts") is None and lookup.known_clusters() == []
