"""Tests of the benchmark of a session store."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock
from xml.etree import ElementTree

import pytest

from benchmarks.questions.session_memory import removal, restarts, workload
from benchmarks.questions.session_memory.memory import Record
from benchmarks.questions.session_memory.picture import svg_of
from benchmarks.questions.session_memory.workload import MIXES, Sessions
from dynamo_ray.errors import BatchError, UnavailableError


class Store(dict[str, bytes]):
    """A client whose keys never expire, and whose first put of the key `failing` fails."""

    failing = ""

    def put_many(self, items: dict[str, bytes], **options: Any) -> None:
        self.update(done := {key: one for key, one in items.items() if key != self.failing})
        if len(done) < len(items):
            failures, self.failing = {self.failing: UnavailableError(2, 1)}, ""
            raise BatchError(failures, done)

    def delete_many(self, keys: Any, **options: Any) -> None:
        for key in keys:
            del self[key]

    def get_many(self, keys: Any, **options: Any) -> dict[str, Any]:
        return {
            k: SimpleNamespace(values=[self[k]] if k in self else [], context=b"") for k in keys
        }


@pytest.mark.extended
def test_check_finds_missing_revived_and_outdated_sessions(monkeypatch) -> None:
    monkeypatch.setattr(workload, "time", clock := mock.Mock(time=lambda: 0, monotonic=lambda: 0))
    sessions = Sessions(store := Store(), mock.Mock(), MIXES["faults"], 4, 10)
    store.failing = workload.Cohort(1, workload.Fate.EXPIRES, 1).keys()[0]
    for second in range(5):
        sessions.step(second)
    sessions.check(sessions.cohorts)
    assert not sessions.problems and len(sessions.repeated) == 1
    live, renewed, deleted = (one.keys()[0] for one in sessions.cohorts[:3])
    store[renewed] = store[deleted] = store.pop(live)
    sessions.check(sessions.cohorts)
    assert sessions.problems == {live: "missing", renewed: "outdated", deleted: "back"}
    clock.time = lambda: 5
    sessions.check(sessions.cohorts[:1])
    assert sessions.verdict()["back"] == 8, "seven more have outlived their TTL"


def test_saved_samples_are_summarised_and_drawn_although_a_node_was_down(tmp_path: Path) -> None:
    record = Record("faults", 1800, 1000, {"n1": 150, "Redis": 10}, events=[(60, "kill n1")])
    for minute in range(10):
        memory = {"Redis": 110} | ({} if minute == 1 else {"n1": 270})
        record.samples.append({"at_s": 60 * minute, "memory": memory})
    record.save(path := tmp_path / "samples.json")
    record = Record(**json.loads(path.read_text()))
    assert "Redis +100 MB, × 1.20" in record.summary()
    assert "kill n1" in ElementTree.fromstring(svg_of(record)).itertext()


def test_removed_keys_are_those_written_less_the_growth() -> None:
    samples = [removal.Sample(*one) for one in [(0, 0, 0), (10, 900, 900), (20, 1900, 1100)]]
    assert removal.rates(samples) == (100, 80)


@pytest.mark.extended
def test_key_gains_a_clock_entry_at_a_restart() -> None:
    before, after = restarts.sizes(1, 1)
    assert after == before + 38
