"""Tests that the dry-run disk behaves like a real one and leaves the underlying disk unchanged."""

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.storage import dry_run as dry_runs
from dynamo_ray.storage.dry_run import DryRunDisk, FileChange
from dynamo_ray.storage.errors import MissingFileError, ReadFailedError, WriteFailedError
from tests.storage.disks import MemoryDisk

PATHS = st.sampled_from(["a", "b", "sub/c", "sub/d"])
BYTES = st.binary(max_size=6)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("write"), PATHS, st.lists(BYTES, max_size=3)),
        st.tuples(st.just("append"), PATHS, BYTES),
        st.tuples(st.just("truncate"), PATHS, st.integers(0, 5)),
        st.tuples(st.just("rename"), PATHS, PATHS),
        st.tuples(st.just("remove"), PATHS),
    ),
    max_size=12,
)


def base() -> MemoryDisk:
    disk = MemoryDisk()
    disk.make_dir("sub")
    disk.write("a", [b"0123456789"])
    disk.write("sub/c", [b"abcdef"])
    return disk


def apply_step(disk: Any, step: tuple[Any, ...]) -> None:
    verb, path, *rest = step
    if verb == "rename" and path == rest[0]:
        return
    if verb == "truncate" and (not disk.exists(path) or disk.size(path) < rest[0]):
        return  # the store never truncates a file to a greater size
    with suppress(MissingFileError, WriteFailedError):
        getattr(disk, verb)(path, *rest)


@pytest.mark.extended
@given(STEPS)
def test_dry_run_simulates_file_operations_faithfully_without_changing_the_underlying_disk(
    steps: list[tuple[Any, ...]],
) -> None:
    underlying, twin = base(), base()
    before = underlying.contents()
    dry_run = DryRunDisk(underlying)
    for step in steps:
        apply_step(dry_run, step)
        apply_step(twin, step)
        for path in ("a", "b", "sub/c", "sub/d"):
            assert dry_run.exists(path) == twin.exists(path)
            if twin.exists(path):
                assert dry_run.size(path) == twin.size(path)
                for start, size in ((0, None), (2, None), (1, 3), (4, 100), (50, 2)):
                    assert dry_run.read(path, start, size) == twin.read(path, start, size)
            else:
                with pytest.raises(MissingFileError):
                    dry_run.read(path)
        assert dry_run.names("") == twin.names("") and dry_run.names("sub") == twin.names("sub")
    assert underlying.contents() == before and underlying.calls == base().calls


def test_dry_run_lists_the_file_changes_that_it_would_have_made() -> None:
    dry_run = DryRunDisk(base())
    dry_run.truncate("a", 4)
    dry_run.append("a", b"xy")
    dry_run.make_dir("sub")
    dry_run.make_dir("new")
    dry_run.write("new/e", [b"12", b"3"])
    dry_run.rename("new/e", "new/f")
    dry_run.remove("sub/c")
    dry_run.remove("nothing")
    assert dry_run.changes == [
        FileChange("cut", "a", 4),
        FileChange("add", "a", 6),
        FileChange("make", "new"),
        FileChange("write", "new/e", 3),
        FileChange("move", "new/e", to="new/f"),
        FileChange("remove", "sub/c"),
    ]
    assert dry_run.names("") == ["a", "new", "sub"] and dry_run.names("new") == ["f"]


def test_dry_run_disk_keeps_only_the_size_of_a_large_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dry_runs, "KEPT_BYTES", 10)
    dry_run = DryRunDisk(base())
    dry_run.write("b", [b"12345678", b"9abc", b"d"])
    assert dry_run.size("b") == 13 and dry_run.changes == [FileChange("write", "b", 13)]
    with pytest.raises(ReadFailedError, match="dry run"):
        dry_run.read("b")


def test_dry_run_disk_refuses_to_modify_a_missing_file() -> None:
    dry_run = DryRunDisk(base())
    for change in (
        lambda: dry_run.append("b", b"x"),
        lambda: dry_run.truncate("b", 0),
        lambda: dry_run.rename("b", "c"),
    ):
        with pytest.raises(WriteFailedError):
            change()
    assert dry_run.changes == []
