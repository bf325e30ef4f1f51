"""What `first_seen` concludes from Ray's runtime context, and when it says that it cannot know."""

import sys
import warnings
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dynamo_ray import BadRequestError
from dynamo_ray.add_ons.first_seen import client, ray_task
from dynamo_ray.add_ons.first_seen.logic.callers import takes_over
from dynamo_ray.process import runtime, subprocesses


@pytest.fixture
def caller_in(monkeypatch):
    def caller(session="1", worker="w", attempt=0, depth=1, is_async=False, function="my.work"):
        core = SimpleNamespace(
            get_current_task_attempt_number=lambda: attempt,
            push_error=lambda job, kind, text, at: caller.pushed.append(text),
            get_current_root_detached_actor_id=lambda: Mock(is_nil=lambda: True),
            get_task_depth=lambda: depth,
            current_actor_is_asyncio=lambda: is_async,
        )
        context = SimpleNamespace(
            worker=Mock(mode=1, core_worker=core),
            get_task_name=lambda: "work",
            get_task_function_name=lambda: function,
            get_task_id=lambda: "c8ef45cc",
            get_worker_id=lambda: worker,
            get_session_name=lambda: session,
        )
        ray = SimpleNamespace(
            is_initialized=lambda: True, WORKER_MODE=1, get_runtime_context=lambda: context
        )
        monkeypatch.setitem(sys.modules, "ray", ray)
        return client.prepare_call([], "default", None).caller

    caller.pushed = []
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        yield caller


def test_task_counts_as_a_rerun_if_its_attempt_or_worker_changed_within_the_same_ray_session(
    caller_in,
):
    first = caller_in()
    assert not takes_over(caller_in(), first)
    assert takes_over(caller_in(attempt=1), first)
    assert takes_over(caller_in(worker="restarted"), first)
    assert not takes_over(caller_in(session="2", attempt=1), first)


@pytest.mark.parametrize(
    ("where", "reason"),
    [
        ({"depth": 2}, "a task submitted this task"),
        ({"is_async": True}, "async actor"),
        ({"function": "ray.data._internal.map_operator._map_task"}, "use dynamo_ray.drop_seen"),
    ],
)
def test_deduplication_without_a_call_id_is_refused_where_task_retries_are_undetectable(
    caller_in, where, reason
):
    with pytest.raises(BadRequestError, match=f"{reason}.*pass call_id"):
        caller_in(**where)
    client.prepare_call([], "default", "named")


def test_driver_is_told_of_a_warning_once(caller_in):
    caller_in()
    for _ in range(2):
        with pytest.warns(RuntimeWarning, match="rolled back"):
            ray_task.warn("rolled back")
    assert caller_in.pushed == ["rolled back"]


def test_ray_task_id_lookup_is_refused_in_a_subprocess_of_a_task_but_not_in_a_ray_job(
    monkeypatch,
):
    monkeypatch.delitem(sys.modules, "ray", raising=False)
    monkeypatch.setenv("RAY_RAYLET_PID", "1")
    monkeypatch.setattr(subprocesses, "call", told := Mock(side_effect=TimeoutError))
    for now, times in ((0, 1), (1, 1), (ray_task.REMIND_S, 2)):
        monkeypatch.setattr(runtime, "monotonic", lambda now=now: now)
        with pytest.warns(RuntimeWarning):
            ray_task.warn("rolled back")
        assert told.call_count == times
    with pytest.raises(BadRequestError, match="started by a Ray task"):
        ray_task.current_run()
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert ray_task.current_run() is None
