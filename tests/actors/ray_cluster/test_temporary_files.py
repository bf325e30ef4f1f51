"""Tests that the cleaning of temporary folders spares a running cluster's files."""

import fcntl
import os
import time
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray.actors.ray_cluster import temporary_files
from dynamo_ray.wire.tls import encryption


def is_locked(path: Path) -> bool:
    """Ask as systemd-tmpfiles does."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


def test_only_temporary_files_are_locked_and_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(temporary_files, "FOLDERS", [tmp_path / "tmp"])
    session, disk = tmp_path / "tmp/session", tmp_path / "disk"
    for folder in (session, disk):
        folder.mkdir(parents=True)
        (folder / "idle").touch()
        os.utime(folder / "idle", (1000, 1000))
    with temporary_files.in_use([session / "missing", session, disk]):
        assert is_locked(session) and not is_locked(disk)
    assert not is_locked(session)
    renewed = (session / "idle").stat()
    assert renewed.st_atime > time.time() - 3600 and renewed.st_mtime == 1000
    assert (disk / "idle").stat().st_atime == 1000


def test_settings_token_and_certificates_are_protected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [tmp_path / name for name in ("data/CLUSTER.json", "ray/token", "tls/ca.crt")]
    for file in files:
        file.parent.mkdir()
        file.touch()
    monkeypatch.setattr(temporary_files, "FOLDERS", [tmp_path])
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(files[1]))
    monkeypatch.setenv(encryption.ENVIRONMENT, str(tmp_path / "tls"))
    with temporary_files.in_use(temporary_files._needed(str(tmp_path / "data/n1"))):
        assert all(map(is_locked, files))
        assert not is_locked(tmp_path / "data"), "nodes wait for this lock"


@pytest.mark.slow
@pytest.mark.ray
def test_members_lock_rays_session_and_their_data(
    cluster: dynamo_ray.Cluster, ray_here: str
) -> None:
    assert is_locked(Path(ray_here, "session_latest"))
    assert not is_locked(Path(ray_here)), "earlier sessions may be cleaned"
    if (data := Path(cluster.data_dir)).is_relative_to("/tmp"):
        assert is_locked(data / "n1")
