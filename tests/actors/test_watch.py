"""Tests of when the calls that a keeper holds open at the members end."""

from collections import Counter
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dynamo_ray.actors.calls import briefing
from dynamo_ray.actors.keeper import watch


@pytest.mark.parametrize(("members", "together"), [(8, 1), (320, 20)])
def test_held_calls_end_apart_but_at_few_moments(monkeypatch, members, together):
    remote, ray = Mock(), Mock()
    actor = SimpleNamespace(__ray_call__=Mock(remote=remote))
    monkeypatch.setattr(watch, "named_actor", lambda name: actor)
    ray.get.return_value, ray.wait.return_value = ("ray node", ""), (["answered"], [])
    monkeypatch.setattr(watch, "ray", ray)
    monkeypatch.setattr(watch, "ray_internals", Mock())
    monkeypatch.setattr(watch, "time", Mock(monotonic=lambda: 100.0))
    watcher = watch.Watch()
    watcher.watch({f"n{i}": f"actor {i}" for i in range(members)})
    remote.reset_mock()  # the first calls return at once
    watcher.actors()
    holds_s = Counter(call.args[1] for call in remote.call_args_list)
    assert set(holds_s.values()) == {together} and max(holds_s) <= 15
    assert all(b - a > 0.5 for a, b in pairwise(sorted(holds_s)))


def test_answered_call_is_followed_by_one_held_call(monkeypatch):
    remote, ray, sleep = Mock(), Mock(), Mock()
    monkeypatch.setattr(briefing, "ray", ray)
    monkeypatch.setattr(briefing, "time", Mock(sleep=sleep))
    stub = SimpleNamespace(member=None, problem="it cannot start")
    ray.get.return_value, ray.wait.return_value = briefing.hold(stub, 15), (["answered"], [])
    sleep.assert_called_once_with(15)
    actor = SimpleNamespace(__ray_call__=Mock(remote=remote))
    monkeypatch.setattr(watch, "named_actor", lambda name: actor)
    monkeypatch.setattr(watch, "ray", ray)
    monkeypatch.setattr(watch, "ray_internals", Mock())
    watcher = watch.Watch()
    watcher.watch({"n1": "its actor"})
    assert watcher.actors()["n1"].answers and watcher.problems() == {"n1": "it cannot start"}
    watcher.watch({"n1": "its actor"})
    assert remote.call_count == 2
