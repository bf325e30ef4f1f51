"""Tests that a member's log files do not grow with its age."""

import logging
import os
from pathlib import Path

import pytest

from dynamo_ray.actors import member_logs


def test_only_the_files_of_a_members_oldest_processes_are_deleted(tmp_path: Path) -> None:
    (logs := tmp_path / "session_1/logs").mkdir(parents=True)
    names = "worker-{}-01-7.err", "worker-{}-01-7.out", "python-core-worker-{}_7.log"
    (finders := logs / "dynamo_ray/shop/n1/.DS_Store").parent.mkdir(parents=True)
    finders.touch()
    for worker in range(23):
        for name in names:
            (logs / name.format(worker)).touch()
        member = "n1" if worker else "n2"
        log = member_logs.record(str(tmp_path), "shop", member, str(worker))
        os.utime(logs / "dynamo_ray/shop" / member / log.stem, (worker, worker))
    kept = {name.format(worker) for name in names for worker in (0, *range(3, 23))}
    assert {path.name for path in logs.glob("*.*")} == kept


@pytest.mark.parametrize("mode", ["a", "w"])
def test_long_log_is_cut_to_its_last_lines(tmp_path: Path, monkeypatch, mode: str) -> None:
    monkeypatch.setattr(member_logs, "MAX_FILE_BYTES", 1000)
    monkeypatch.setattr(member_logs, "MAX_BYTES", 100)
    with (path := tmp_path / "worker.err").open(mode) as file:
        handler = logging.StreamHandler(file)
        handler.addFilter(member_logs.SizeLimit(path, file.fileno()))
        for number in range(1000):
            handler.handle(logging.makeLogRecord({"msg": number}))
    note, *lines = path.read_text().splitlines()
    assert note == "(earlier lines were deleted)" and 20 < len(lines) < 250
    assert list(map(int, lines)) == list(range(1000 - len(lines), 1000))
