"""Tests that backups work the same in a local folder and on any pyarrow file system."""

from pathlib import Path
from typing import Any

import pytest
from pyarrow import fs

from dynamo_ray.core.scan.partition_scan import Rows
from dynamo_ray.storage.archive import (
    BackupWriter,
    Origin,
    backup_names,
    read_backup,
    read_file,
    unused_name,
)
from dynamo_ray.storage.disk import Folder, RealDisk
from dynamo_ray.storage.errors import (
    MissingFileError,
    ReadFailedError,
    UnsafePathError,
    WriteFailedError,
)
from dynamo_ray.storage.locations import BadLocationError, RemoteFolder, open_location

ORIGIN = Origin("carts", "00" * 16, 3, 2, 2, 1, 0, "1", ["n1"], [])
STATE = bytes.fromhex("01000000000000000000000000")


class ObjectStore:
    """A fake S3 file system that allows reads and writes, but no deletes, moves or mkdir."""

    type_name = "s3"

    def __init__(self, inner: fs.FileSystem) -> None:
        self._inner = inner
        self.get_file_info, self.open_input_file = inner.get_file_info, inner.open_input_file

    def open_output_stream(self, path: str) -> Any:
        self._inner.create_dir(path.rpartition("/")[0])
        return self._inner.open_output_stream(path)

    def refuse(self, *paths: str, **options: bool) -> None:
        raise OSError("AWS Error ACCESS_DENIED")

    create_dir = move = delete_file = delete_dir = refuse


@pytest.fixture(params=["local", "remote"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Folder:
    if request.param == "local":
        return RealDisk(tmp_path / "place")
    system = fs.SubTreeFileSystem(str(tmp_path), fs.LocalFileSystem())
    system.create_dir("place")
    return RemoteFolder(system, "place", "test://place")


def test_backup_location_supports_all_file_operations(place: Folder) -> None:
    place.make_dir("a")
    place.make_dir("a")
    assert place.names("a") == [] and place.names("b") == []
    place.write("a/one", [b"first ", b"second"])
    place.sync("a/one")
    place.sync_dir("a")
    assert place.read("a/one") == b"first second" and place.read("a/one", 6, 3) == b"sec"
    assert place.size("a/one") == 12 and place.exists("a/one") and not place.exists("a/two")
    place.write("a/two", [b"x"])
    place.rename("a/two", "a/one")
    assert place.names("a") == ["one"] and place.read("a/one") == b"x"
    place.remove("a/one")
    place.remove("a/one")
    place.remove("a")
    assert place.names("") == []


def test_missing_path_raises_missing_file_error(place: Folder) -> None:
    for path in ("a", "a/b"):
        with pytest.raises(MissingFileError):
            place.read(path)
        with pytest.raises(MissingFileError):
            place.size(path)
        assert not place.exists(path)


@pytest.mark.parametrize("path", ["../x", "/x", "a/../x", "a//x", "a/"])
def test_unsafe_path_is_refused(place: Folder, path: str) -> None:
    for act in (place.read, place.size, place.remove, place.make_dir):
        with pytest.raises(UnsafePathError):
            act(path)
    with pytest.raises(UnsafePathError):
        place.write(path, [b"x"])


def test_folder_is_refused_where_a_file_is_expected(place: Folder) -> None:
    place.make_dir("a")
    with pytest.raises((UnsafePathError, ReadFailedError)):
        place.size("a")
    with pytest.raises((UnsafePathError, WriteFailedError)):
        place.write("a", [b"x"])


def test_backup_to_an_object_store_needs_no_delete_permission(tmp_path: Path) -> None:
    system = ObjectStore(fs.SubTreeFileSystem(str(tmp_path), fs.LocalFileSystem()))
    place = RemoteFolder(system, "place", "s3://place")
    test_backup_is_read_back_from_local_and_remote_locations(place)
    with pytest.raises(WriteFailedError, match=r"ACCESS_DENIED\); check .* your permissions there"):
        place.remove(place.names("")[0])


def test_backup_is_read_back_from_local_and_remote_locations(place: Folder) -> None:
    name = unused_name(place, "carts", "20260101T000000Z")
    new = BackupWriter(place, name)
    keys = [b"%04d" % i for i in range(9000)]
    new.write(0, (Rows(some, [STATE] * len(some)) for some in (keys[:5000], keys[5000:])))
    backup = new.finish(ORIGIN)
    assert backup_names(place) == [name] and read_backup(place, name) == backup
    assert read_file(place, backup, 0).keys == keys
    assert unused_name(place, "carts", "20260101T000000Z") == f"{name}-2"


def test_backup_location_is_opened_by_path_or_uri(tmp_path: Path) -> None:
    assert isinstance(open_location(str(tmp_path)), RealDisk)
    assert open_location(tmp_path.as_uri()).name == str(tmp_path)
    with pytest.raises(MissingFileError):
        open_location(str(tmp_path / "none"))
    assert not (tmp_path / "none").exists()
    open_location(str(tmp_path / "new" / "deep"), new=True)
    assert (tmp_path / "new" / "deep").is_dir()
    remote = open_location("mock:///there")
    assert isinstance(remote, RemoteFolder) and remote.name == "mock:///there"


@pytest.mark.parametrize("new", [False, True])
@pytest.mark.parametrize(
    "where, reason",
    [
        ("nowhere://x", "Unrecognized filesystem"),
        ("file://tmp/x", "hostname"),
        ("s3:/bucket/x", "begin it with s3://"),
        ("/dev/null", "is not a folder"),
    ],
)
def test_invalid_location_error_gives_the_reason_and_creates_no_folder(
    where: str, reason: str, new: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises((BadLocationError, MissingFileError), match=reason):
        open_location(where, new=new)
    assert not any(tmp_path.iterdir())


def test_a_folder_may_have_any_name(tmp_path: Path) -> None:
    """Special characters are allowed in a path. A question mark starts options only in a URI."""
    for name in ("what?", "a b", "é", "new\nline", "s3:"):
        assert open_location(f"{tmp_path}/{name}", new=True).name == f"{tmp_path}/{name}"
