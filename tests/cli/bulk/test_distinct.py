"""Tests of counting repeated keys during a load."""

import random
from tempfile import SpooledTemporaryFile
from typing import Any

import pytest

from cli.bulk import distinct
from cli.bulk.distinct import DuplicateCounter


@pytest.mark.parametrize("bytes_in_memory", [8, distinct.PART_BYTES])
def test_repeated_keys_are_counted(monkeypatch: pytest.MonkeyPatch, bytes_in_memory: int) -> None:
    monkeypatch.setattr(distinct, "PART_BYTES", bytes_in_memory)
    keys = [b"%d" % random.randrange(5000) for _ in range(10_000)]
    counted = DuplicateCounter()
    for at in range(0, len(keys), 100):
        counted.add(keys[at : at + 100])
    assert counted.repeated() == len(keys) - len(set(keys))
    assert DuplicateCounter().repeated() == 0


def test_duplicate_count_is_unknown_if_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    class Full(SpooledTemporaryFile[bytes]):
        def write(self, data: Any) -> int:
            raise OSError(28, "No space left on device")

    monkeypatch.setattr(distinct, "SpooledTemporaryFile", Full)
    counted = DuplicateCounter()
    for _ in range(2):
        counted.add([b"a"])
    assert counted.repeated() is None
