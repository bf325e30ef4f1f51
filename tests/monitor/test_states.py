"""Tests that the summary of a cluster claims no more than its polls have shown."""

from dataclasses import replace

import pytest

from dynamo_ray.admin.status import UNREACHABLE, NodeStatus
from dynamo_ray.monitor.events import events_in
from dynamo_ray.monitor.healing import healing
from dynamo_ray.monitor.health import health_of
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.summary import summary_json, summary_of
from tests.monitor.samples import (
    UP,
    again,
    coordinator,
    counts,
    down,
    node,
    sample,
    served_by_nodes,
    silent,
    watched,
)


def unreachable(name):
    return NodeStatus(name, UNREACHABLE)


def texts(history):
    return [event.text for event in events_in(history)]


def test_stop_and_start_are_one_outage() -> None:
    """The first node that runs again misses nobody yet, so the others seem only unreachable."""
    stopped = [down("n1"), down("n2"), down("n3")], {"name": "c1", "state": "down"}
    first = (
        [again("n1"), unreachable("n2"), unreachable("n3")],
        {**stopped[1], "state": UNREACHABLE},
    )
    alone = [again("n1"), down("n2"), down("n3")], stopped[1]
    history = watched(UP, UP)
    for second, (nodes, pool) in enumerate([stopped] * 5 + [first] * 3 + [alone] * 5):
        history.add(sample(1002.0 + second, *nodes, coordinators=[pool], metrics={}))
        summary = summary_of(history)
        assert [row.state for row in summary.members[1:]] == ["down"] * 3
        assert summary.health.level in ("away", "bad") and "go on" not in summary.health.sentence
        assert "COMMAND" not in summary.health.more and summary.now.reads is None
    history.add(sample(1015.0, *map(again, ("n1", "n2", "n3")), coordinators=[coordinator(pid=9)]))
    assert texts(history) == [
        "The processes of n1, n2, n3 and c1 ended",
        "n1 is back after 5 s",
        "n2, n3 and c1 are back after 13 s",
    ]


@pytest.mark.parametrize("state", [UNREACHABLE, "resting, as a later release may say"])
def test_unknown_state_counts_as_not_up_everywhere(state) -> None:
    summary = summary_of(watched(UP, *[[node("n1"), NodeStatus("n2", state), node("n3")]] * 5))
    assert summary.health.level == "warn" and summary.health.sentence.startswith("n2 is ")
    assert "All 8 partitions have 2 of 3 copies up." in summary.health.more
    assert [row.is_up for row in summary.members] == [True, False, True, True]
    assert summary.totals.nodes_up == 2 and [one.level for one in summary.events] == ["bad"]


def test_outcome_of_requests_is_unknown_if_it_depends_on_an_unreachable_member() -> None:
    pool = [{"name": "c1", "state": UNREACHABLE}]
    for history in (
        watched(*[[node("n1"), unreachable("n2"), down("n3")]] * 5),
        watched(*[UP] * 5, coordinators=pool, metrics={}),
    ):
        assert health_of(history).sentence.endswith("unknown whether reads and writes succeed.")


def test_member_that_stays_unreachable_after_an_outage_is_not_called_down_for_long() -> None:
    cut_off = [node("n1"), unreachable("n2"), node("n3")]
    history = watched(UP, [node("n1"), down("n2"), node("n3")], *[cut_off] * 12)
    assert health_of(history).sentence.startswith("n2 is unreachable from here")


def test_dropped_packets_are_not_reported_as_a_hang() -> None:
    hung, cut_off = ([node("n1"), one, node("n3")] for one in (silent("n2"), unreachable("n2")))
    assert texts(watched(UP, *[hung] * 3, cut_off)) == ["n2 cannot be reached from here"]


def test_outages_that_end_together_keep_their_durations() -> None:
    one, two = [node("n1"), node("n2"), silent("n3")], [silent("n1"), node("n2"), silent("n3")]
    history = watched(UP, *[one] * 20, *[two] * 33, UP)
    assert texts(history)[2:] == ["n1 is back after 33 s", "n3 is back after 53 s"]


def test_outage_whose_start_was_not_seen_gets_no_duration() -> None:
    away = [node("n1"), down("n2"), node("n3")]
    assert healing(watched(*[away] * 5))[0].much == "for 4 s or more"
    assert texts(watched(*[away] * 5, UP)) == ["n2 answers now"]
    joining = watched(*[UP] * 4, *[[*UP, down("n4")]] * 4, [*UP, node("n4")])
    assert texts(joining) == ["n4 has joined", "n4 answers now"]


def test_states_are_unknown_while_nobody_polls() -> None:
    history = watched(UP, UP)
    history.add(sample(1302.0))
    assert summary_json(history)["runs"]["n1"] == [(1000, "up"), (1002, "unknown"), (1302, "up")]
    assert texts(history) == ["The cluster was not watched for 5 min"]


@pytest.mark.parametrize(
    "last",
    [node("n1", hints={"n2": 3}), node("n1", unsynced_s=9.0, sync_s=1.0), silent("n1")],
    ids=["brief hints", "a disk that lags", "a late answer"],
)
def test_all_is_not_well_beside_a_warning(last) -> None:
    assert "is well" not in health_of(watched(*[UP] * 6, [last, *UP[1:]])).sentence


def test_transfer_comes_first_and_its_steps_are_not_shown_as_repairs() -> None:
    busy = {"behind": 2, "exact": {"unhealed": 1, "without_votes": 1}}
    nodes = [node(f"n{at}", **busy) for at in (1, 2, 3, 4)]
    moving = watched([replace(nodes[0], handover={"left": 5}), *nodes[1:]])
    assert [heal[:2] for heal in healing(moving)] == [("Partition transfers", "5 left")]
    assert [heal[:2] for heal in healing(watched(nodes))] == [
        ("n1, n2 and 2 more copy votes on exact keys", "4 partitions left"),
        ("n1, n2 and 2 more run a repair", "12 partitions left"),
    ]


def test_keys_are_counted_once_and_estimated_from_the_nodes_that_answer() -> None:
    names = ("n1", "n2", "n3", "n4")
    owners = tuple(tuple(one for one in names if one != other) for other in names)
    full = [node(name, live_keys=750, exact={"live_keys": 30}) for name in names]

    def keys_of(*nodes):
        return summary_of(watched(nodes, owners=owners)).totals[4:]

    assert keys_of(*full, node("n5", weight=0, live_keys=0)) == (1040, 40, False)
    stand_in = replace(full[0], live_keys=800, hints={"n4": 50})
    rebuilding = replace(full[2], live_keys=9, doubted=3)
    assert keys_of(stand_in, full[1], rebuilding, down("n4")) == (1040, 40, True)
    assert keys_of(*map(down, names)) == (None, None, False)


@pytest.mark.parametrize(("puts", "at_nodes"), [(0, 60), (1, 60), (10, None)])
def test_requests_that_no_coordinator_accounts_for_are_shown(puts, at_nodes) -> None:
    history = History()
    for second in range(8):
        metrics = {"c1": counts(puts * second), **served_by_nodes(20 * second)}
        history.add(sample(1000.0 + second, metrics=metrics))
    assert summary_of(history).now.at_nodes == at_nodes


@pytest.mark.parametrize("go_on", [False, True])
def test_clients_may_go_on_without_a_coordinator_that_answers(go_on) -> None:
    history = History()
    for second in range(8):
        metrics = served_by_nodes(20 * (second if go_on else min(second, 4)))
        pool = [coordinator(uptime_s=second) if second < 4 else {"name": "c1", "state": "down"}]
        metrics |= {"c1": counts(10 * second)} if second < 4 else {}
        history.add(sample(1000.0 + second, metrics=metrics, coordinators=pool))
    assert ("the nodes still get requests" in health_of(history).sentence) == go_on
    assert ("nothing can be read" in health_of(history).sentence) != go_on
