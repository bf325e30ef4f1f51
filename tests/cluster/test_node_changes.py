"""Tests of node changes and ring commits: the transfers they request and the input they refuse."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import pytest

from dynamo_ray.actors import fleet, pool
from dynamo_ray.cluster import node_changes as changing
from dynamo_ray.cluster.node_changes import NodeChanges, NodeSite, Transfers, commit
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.drained import Phase
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, Slot, View
from dynamo_ray.core.membership.plan import plan_rebalance
from dynamo_ray.core.membership.protocols import FIRST_REVISION
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import (
    BadRequestError,
    ClusterNotFoundError,
    UnavailableError,
    UnsafeChangeError,
    WrongTypeError,
)

MEMBERS = tuple(Member(bytes([i]) * 8, f"n{i}") for i in range(1, 6))
CONFIG = ClusterConfig(b"c" * 16, "carts", Settings(partitions=16), MEMBERS)


def unbalanced() -> Placement:
    """Return a placement in which a node has joined but no transfers to it were requested yet."""
    new = MemberRecord(b"i" * 16, 1, b"\x06" * 8, NODE_ROLE, "n6", "127.0.0.1", 7300)
    return placed(CONFIG, View().with_records([new]))


@pytest.fixture
def sent_views(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    views: list[Any] = []
    monkeypatch.setattr(fleet.announcing, "publish", lambda name, view: views.append(view))
    monkeypatch.setattr(pool, "reconcile", lambda name: None)
    return views


def mock_observation(
    patch: pytest.MonkeyPatch, placement: Placement, down: tuple[str, ...] = ()
) -> None:
    names = [member.name for member in placement.ring.members]
    states = {name: {"state": "down" if name in down else "up"} for name in names}
    patch.setattr(changing, "observe", lambda name: (placement, Transfers(0, 0, 0, {}), states))


def test_ring_commit_requests_the_transfers_that_balance_the_ring(
    monkeypatch: pytest.MonkeyPatch, sent_views: list[Any]
) -> None:
    placement = unbalanced()
    due = plan_rebalance(placement.ring)
    assert due.moves
    mock_observation(monkeypatch, placement)
    assert commit("carts") == len(due.moves)
    after = placed(CONFIG, sent_views[0])
    assert {
        slot: transfer_request.target for slot, transfer_request in after.under_way.items()
    } == due.targets
    mock_observation(monkeypatch, after)
    assert commit("carts") == len(due.moves)
    assert len(sent_views) == 1, "no new moves are planned while transfers are running"


@pytest.mark.extended
def test_node_change_waits_for_transfers_that_another_command_has_just_requested(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = unbalanced()
    moves = plan_rebalance(before.ring).targets
    moving = before.learn(before.with_transfer_requests(moves.items(), b"stamp"))
    done = moving.learn(View(slots={slot: Slot(1, node) for slot, node in moves.items()}))
    states = {member.name: {"state": "up"} for member in before.ring.members}
    coming = [before, moving, moving, done]

    def observe(name: str) -> Any:
        now = coming.pop(0) if coming else done
        return now, Transfers(len(now.under_way), 0, 0, {}), states

    monkeypatch.setattr(changing, "observe", observe)
    monkeypatch.setattr(changing, "POLL_S", 0)
    monkeypatch.setattr(fleet.announcing, "publish", lambda *given: None)
    changing.settle("carts", 60)
    assert not coming


@pytest.mark.parametrize("has_joined", [False, True])
def test_interrupted_start_of_a_new_node_leaves_it_running_only_if_it_has_joined(
    monkeypatch: pytest.MonkeyPatch, has_joined: bool
) -> None:
    """Transfers to a member without an actor would never finish."""
    before, running = View(), set()
    record = MemberRecord(b"i" * 16, 1, MEMBERS[0].node, NODE_ROLE, "n1", "127.0.0.1", 7301)
    views = [before.with_records([record]), unbalanced().view if has_joined else before]
    monkeypatch.setattr(
        fleet.lookup, "survey", lambda name: (fleet.ClusterInfo(CONFIG, views.pop(0), []), {})
    )
    monkeypatch.setattr(
        fleet.creating, "create_node", lambda info, member, *_: running.add(member.name)
    )
    monkeypatch.setattr(fleet.polling, "wait_until_up", Mock(side_effect=KeyboardInterrupt))
    monkeypatch.setattr(fleet.stopping, "end", lambda *given: running.clear())
    monkeypatch.setattr(fleet.stopping, "remove", lambda *given: running.clear())
    with pytest.raises(KeyboardInterrupt):
        fleet.node_calls.join("carts", Member(b"\x06" * 8, "n6"), "", View())
    assert running == ({"n6"} if has_joined else set())


def test_failed_start_of_a_new_node_is_reported_even_if_the_cluster_no_longer_answers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found = fleet.ClusterInfo(CONFIG, unbalanced().view, []), {}
    monkeypatch.setattr(
        fleet.lookup, "survey", Mock(side_effect=[found, ClusterNotFoundError("gone")])
    )
    monkeypatch.setattr(fleet.creating, "create_node", Mock())
    monkeypatch.setattr(
        fleet.polling, "wait_until_up", Mock(side_effect=OSError("the disk is full"))
    )
    monkeypatch.setattr(fleet.stopping, "end", Mock())
    with pytest.raises(OSError, match="the disk is full"):
        fleet.node_calls.join("carts", Member(b"\x07" * 8, "n7"), "", View())


@pytest.mark.parametrize("change", [NodeChanges.drain_node, NodeChanges.remove_node])
def test_drain_fails_if_concurrent_drains_leave_too_few_nodes_for_its_data(
    monkeypatch: pytest.MonkeyPatch, sent_views: list[Any], change: Callable[..., None]
) -> None:
    drained = View().with_records(
        MemberRecord(b"i" * 16, 1, one.node, NODE_ROLE, one.name, "127.0.0.1", 7300, weight=0)
        for one in MEMBERS[:3]
    )
    mock_observation(monkeypatch, placed(CONFIG, View()))
    monkeypatch.setattr(
        fleet.node_calls,
        "set_weight",
        lambda *given: mock_observation(monkeypatch, placed(CONFIG, drained)),
    )
    cluster = NodeChanges()
    cluster.name, cluster.config = "carts", CONFIG
    with pytest.raises(BadRequestError, match="'n1' still owns"):
        change(cluster, "n1", timeout_s=0.1)
    assert sent_views == []


def test_node_replacement_publishes_view_to_members(
    monkeypatch: pytest.MonkeyPatch, sent_views: list[Any]
) -> None:
    """replace_node sends the new view to the members, so that an immediate status is current."""
    placement = unbalanced()
    mock_observation(monkeypatch, placement)
    new = NodeSite(Member(b"\x07" * 8, "n7"), "")
    monkeypatch.setattr(changing, "site_for", lambda *given, **more: new)
    monkeypatch.setattr(fleet.node_calls, "join", lambda *given: None)
    monkeypatch.setattr(fleet.stopping, "end", lambda *given: None)
    monkeypatch.setattr(changing, "doubted", lambda *given: 0)
    cluster = NodeChanges()
    cluster.name, cluster.config = "carts", CONFIG
    assert cluster.replace_node("n1", force=True) == "n7"
    assert sent_views[-1] == placement.view


@pytest.mark.extended
def test_node_removal_is_published_together_with_the_full_membership_and_ring_state(
    monkeypatch: pytest.MonkeyPatch, sent_views: list[Any]
) -> None:
    """The leaving node may be cut off, and be the only member that knows its slots' new owners."""
    other = MemberRecord(b"i" * 16, 1, MEMBERS[0].node, NODE_ROLE, "n1", "127.0.0.1", 7301)
    placement = unbalanced().learn(View().with_records([other]))
    mock_observation(monkeypatch, placement)
    monkeypatch.setattr(NodeChanges, "_move_surplus", lambda *given, **more: None)
    monkeypatch.setattr(fleet.stopping, "end", lambda *given: None)
    cluster = NodeChanges()
    cluster.name, cluster.config = "carts", CONFIG
    cluster.remove_node("n6")
    assert sent_views == [placement.learn(View(removals={b"\x06" * 8: b""})).view]


FAILING = {"snapshot": "Input/output error"}
CALLS: list[Callable[..., Any]] = [
    lambda cluster, **given: cluster.add_node(**given),
    lambda cluster, **given: cluster.drain_node("n1", **given),
    lambda cluster, **given: cluster.remove_node("n1", **given),
    lambda cluster, **given: cluster.replace_node("n1", **given),
    lambda cluster, **given: cluster.rebalance(**given),
]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"force": "no"}, "force must be True or False, not 'no'"),
        ({"timeout_s": "5"}, "timeout_s must be a number of seconds, not str"),
        ({"moved": 5}, "moved must be a function"),
    ],
    ids=str,
)
def test_node_change_refuses_options_of_wrong_type(
    call: Callable[..., Any], given: dict[str, Any], words: str
) -> None:
    """Options are validated first: there is no Ray here, so any later step would fail."""
    cluster = NodeChanges()
    cluster.name, cluster.config = "carts", CONFIG
    with pytest.raises(WrongTypeError, match=words):
        call(cluster, **given)


def test_ring_commit_with_too_few_live_replicas_needs_force(
    monkeypatch: pytest.MonkeyPatch, sent_views: list[Any]
) -> None:
    mock_observation(monkeypatch, unbalanced(), down=("n1", "n2", "n3"))
    with pytest.raises(UnsafeChangeError):
        commit("carts")
    assert sent_views == []
    assert commit("carts", forced=True) > 0 and len(sent_views) == 1


@pytest.mark.extended
def test_progress_counts_only_what_this_change_has_sent(monkeypatch):
    # n1 has sent data before, misses one poll, and then restarts.
    polls = iter([(3, 5000), (2, 5300), (2, None), (1, 5400), (0, 70)])

    def observe(name):
        left, size = next(polls)
        status = {} if size is None else {"handover": {"keys": size // 10, "bytes": size}}
        return None, Transfers(left, 0, 0, {}), {"n1": status}

    monkeypatch.setattr(changing, "observe", observe)
    monkeypatch.setattr(changing, "commit", lambda *_: 0)
    monkeypatch.setattr(changing, "POLL_S", 0)
    seen = []
    changing.settle("carts", 60, lambda one: seen.append((one.keys, one.bytes)))
    assert seen == [(0, 0), (30, 300), (30, 300), (40, 400), (47, 470)]


@pytest.mark.parametrize(("phase", "needs_force"), [(Phase.EMPTY, False), (Phase.CLOSED, True)])
def test_drained_node_that_is_down_is_removed_if_it_was_empty_or_by_force(
    monkeypatch: pytest.MonkeyPatch, sent_views: list[Any], phase: Phase, needs_force: bool
) -> None:
    record = MemberRecord(b"i", FIRST_REVISION + phase, b"6" * 8, NODE_ROLE, "n6", "h", 1, "", 0)
    mock_observation(monkeypatch, placed(CONFIG, View().with_records([record])), ("n6",))
    for module, name in (
        (fleet.stopping, "end"),
        (changing.autoscaling, "on_resize"),
        (changing.time, "sleep"),
    ):
        monkeypatch.setattr(module, name, Mock())
    cluster = NodeChanges()
    cluster.name, cluster.config = "carts", CONFIG
    if needs_force:
        with pytest.raises(UnavailableError, match="may still hold copies"):
            cluster.remove_node("n6")
    cluster.remove_node("n6", force=needs_force)
    assert [list(view.removals) for view in sent_views] == [[record.member]]


@pytest.mark.parametrize(
    ("force", "failing", "leaves"),
    [(False, {}, False), (True, {}, False), (False, FAILING, False), (True, FAILING, True)],
)
def test_node_leaves_before_it_has_erased_its_files_only_by_force_and_with_a_failing_disk(
    monkeypatch: pytest.MonkeyPatch, sent_views: list[Any], force: bool, failing: Any, leaves: bool
) -> None:
    status = {"n6": {"state": "up", "erasing": True, "failing_writes": failing}}
    monkeypatch.setattr(changing, "observe", lambda name: (unbalanced(), None, status))
    monkeypatch.setattr(NodeChanges, "_move_surplus", Mock())
    for module, name in (fleet.stopping, "end"), (changing.autoscaling, "on_resize"):
        monkeypatch.setattr(module, name, Mock())
    monkeypatch.setattr(changing.time, "sleep", Mock())
    cluster = NodeChanges()
    cluster.name, cluster.config = "carts", CONFIG
    with nullcontext() if leaves else pytest.raises(TimeoutError, match="yet to erase"):
        cluster.remove_node("n6", force=force, timeout_s=0.001)
    assert len(sent_views) == leaves


def test_drain_warns_if_an_absent_node_cannot_learn_that_the_node_is_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    record = MemberRecord(b"i", FIRST_REVISION, b"6" * 8, NODE_ROLE, "n6", "h", 1, "", 0)
    mock_observation(monkeypatch, placed(CONFIG, View().with_records([record])), ("n1",))
    monkeypatch.setattr(NodeChanges, "_move_surplus", Mock())
    cluster = NodeChanges()
    cluster.name, cluster.config = "carts", CONFIG
    with pytest.warns(RuntimeWarning, match="deleted keys would stay"):
        cluster.drain_node("n6")
