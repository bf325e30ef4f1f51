"""Tests that an error after a lasting step names that step, and does not deny it."""

import asyncio
import pickle
from unittest.mock import AsyncMock, Mock

import pytest

from dynamo_ray import Cluster, errors
from dynamo_ray.actors import fleet
from dynamo_ray.actors.upgrading import rolling_restart
from dynamo_ray.add_ons.first_seen.stored_sets import StoredSet
from dynamo_ray.cluster import node_changes
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.errors import steps
from dynamo_ray.langgraph.threads import rewriting
from tests.support.named_clusters import CONFIG


@pytest.fixture(autouse=True)
def no_ray(tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr("dynamo_ray.cluster.finding.ownership.is_connected", lambda: False)


def message_of(call, kind=errors.UnavailableError):
    with pytest.raises(kind) as caught:
        call()
    assert "nothing was" not in str(caught.value)
    return str(caught.value)


def outage():
    return errors.UnavailableError(2, 1)


@pytest.mark.parametrize(
    "error",
    [
        outage(),
        errors.ClusterFullError(2, 0),
        errors.OperationTimeoutError(2, 1, False),
        errors.OverloadedError(1),
        errors.BadRequestError("no; do otherwise"),
        TimeoutError("too slow"),
    ],
    ids=lambda one: type(one).__name__,
)
def test_error_lists_the_steps_once_and_keeps_its_type(error):
    def run():
        with steps.reported():
            steps.note("saved it")
            with steps.reported():
                steps.note("restarted", *(f"n{i}" for i in range(1, 10)))
                steps.note("restarted", "n10")
                raise error

    text = message_of(run, type(error))
    done = "already done: saved it, then restarted n1, n2, n3, n4, n5, n6, n7, n8 and 2 more"
    assert done in text and text.count("already done") == 1
    assert str(pickle.loads(pickle.dumps(error))) == text


def test_error_before_the_first_step_says_that_nothing_was_applied():
    steps.note("did something else")
    with pytest.raises(errors.UnavailableError, match="nothing was applied"), steps.reported():
        raise outage()


def test_weight_that_is_not_saved_is_not_denied(monkeypatch):
    monkeypatch.setattr(fleet.registry, "find", Mock())
    monkeypatch.setattr("ray.get", Mock(return_value=False))
    assert "uses its new weight" in message_of(
        lambda: fleet.node_calls.set_weight("carts", "n2", 0.0)
    )


@pytest.fixture
def cluster(monkeypatch):
    """A handle whose checks pass, and whose members accept everything."""
    member = CONFIG.members[4]
    plan = Mock(dead=[b"gone"], after=CONFIG.ring())
    monkeypatch.setattr(node_changes, "_plan", Mock(return_value=plan))
    monkeypatch.setattr(node_changes, "_may_leave_unasked", Mock(return_value=False))
    monkeypatch.setattr(
        node_changes, "site_for", lambda *_, **__: node_changes.NodeSite(member, "")
    )
    monkeypatch.setattr(node_changes.node_plans, "spread_warning", Mock(return_value=""))
    monkeypatch.setattr(node_changes.actors.additions, "roster", Mock())
    monkeypatch.setattr(node_changes.actors.additions, "scheduling", Mock())
    monkeypatch.setattr(node_changes.actors.pool, "reconcile", Mock(return_value=None))
    for name in "registry.find", "stopping.end", "node_calls.join", "node_calls.ray":
        monkeypatch.setattr(f"dynamo_ray.actors.fleet.{name}", Mock())
    monkeypatch.setattr(node_changes, "observe", Mock(side_effect=outage()))
    return Cluster(CONFIG, [], "")


@pytest.mark.parametrize(
    ("call", "done"),
    [
        (lambda one: one.add_node(), "added node n5"),
        (lambda one: one.drain_node("n2", weight=0.5), "gave the weight 0.5 to n2"),
        (lambda one: one.remove_node("n2"), "gave the weight 0 to n2"),
        (lambda one: one.replace_node("n2"), "stopped n2, then replaced n2 by n5"),
    ],
)
def test_node_change_says_how_far_it_has_come(cluster, call, done):
    assert f"already done: {done};" in message_of(lambda: call(cluster))


def test_rolling_restart_says_who_has_restarted(monkeypatch):
    members = {name: Mock(role="node") for name in ("n1", "n2")}
    for name, member in members.items():
        member.name = name
    observed = Mock(members=[], member=members.get, described={"n1": {}, "n2": {}})
    turns = [(observed, ("n1", "n2"), ("n1",)), (observed, ("n2",), ("n2",))]
    monkeypatch.setattr(upgrading.Rollout, "_next", Mock(side_effect=turns))
    monkeypatch.setattr(upgrading.Rollout, "_wait_for", Mock())
    monkeypatch.setattr(upgrading, "failures", Mock(return_value=0))
    monkeypatch.setattr(upgrading, "upgrade", lambda name, *_: upgrading.Rollout(name, 1).run(()))
    monkeypatch.setattr(rolling_restart, "restart", Mock(side_effect=[None, outage()]))
    text = message_of(Cluster(CONFIG, [], "").upgrade)
    assert "already done: restarted n1, then began to restart n2" in text


def test_forgetting_a_set_says_that_it_is_empty_if_only_the_cleanup_fails():
    stored = AsyncMock(_get=AsyncMock(return_value=Mock(value=b"x")))
    stored.delete_old_logs.side_effect = outage()
    assert "emptied the set" in message_of(lambda: asyncio.run(StoredSet.forget(stored)))


def test_deleting_a_thread_says_that_it_is_empty_if_only_the_cleanup_fails(monkeypatch):
    monkeypatch.setattr(rewriting, "Attempts", lambda _: AsyncMock())
    thread = AsyncMock(id="t", read=AsyncMock(return_value=Mock()))
    thread.commit.return_value, thread.finish_removal.side_effect = Mock(), outage()
    assert "emptied the thread 't'" in message_of(lambda: asyncio.run(rewriting.delete(thread)))
