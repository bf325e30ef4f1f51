"""Tests that `put` reads no more input than the cluster's size limit allows."""

import asyncio
import io
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cli.exits import CommandError, Exit
from cli.keys.put import read_value

LIMITS = SimpleNamespace(value_bytes=100)
CLIENT: Any = SimpleNamespace(session=SimpleNamespace(settings=SimpleNamespace(limits=LIMITS)))


class Endless(io.RawIOBase):
    """An endless input stream that fails the test after 10 MB have been read."""

    count = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self.count += len(buffer)
        assert self.count < 10_000_000, "the command did not stop reading"
        return len(buffer)


def test_put_refuses_input_over_size_limit_without_reading_it_all(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(Endless())))
    large = tmp_path / "large"
    with large.open("wb") as file:
        file.truncate(1 << 40)
    for source in (("-", None), (None, large), ("x" * 101, None)):
        with pytest.raises(CommandError, match="the cluster's limit of 100 bytes") as caught:
            asyncio.run(read_value(*source, CLIENT))
        assert caught.value.ending.code == Exit.FAILED


def test_value_exactly_at_size_limit_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"x" * 100)))
    assert asyncio.run(read_value("-", None, CLIENT)) == b"x" * 100
    assert asyncio.run(read_value("x" * 100, None, CLIENT)) == b"x" * 100


@pytest.mark.extended
def test_error_for_an_oversized_file_names_the_setting_to_raise(dr, carts, tmp_path) -> None:
    (tmp_path / "photo").write_bytes(bytes(5_000_000))
    assert "limits.value_bytes=5MiB" in dr("put", "photo", "-f", str(tmp_path / "photo")).err


def test_pause_in_a_non_blocking_pipe_does_not_cut_the_value_short(monkeypatch) -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    os.write(writing, b"first ")

    class Pausing(io.FileIO):
        def readinto(self, buffer: Any) -> Any:
            if (count := super().readinto(buffer)) is None:
                os.write(writing, b"second")
                os.close(writing)
            return count

    with io.TextIOWrapper(io.BufferedReader(Pausing(reading))) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        assert asyncio.run(read_value("-", None, CLIENT)) == b"first second"
