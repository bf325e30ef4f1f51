"""Tests of the summaries, events and repair progress that describe a cluster to its operators."""

import json
import random
from dataclasses import replace

import pytest

from dynamo_ray.admin.autoscaling_status import FollowingStatus
from dynamo_ray.admin.status import NodeStatus
from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.monitor.events import events_in
from dynamo_ray.monitor.healing import compared, estimate_of, healing
from dynamo_ray.monitor.health import health_of
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.summary import chart_series, outliers, summary_json, summary_of
from tests.monitor.samples import UP, again, counts, down, node, sample, silent, watched

EXACT = {"keys": 3}
# Situation -> (status of the nodes, expected level, expected summary).
SENTENCES: dict[str, tuple[list[NodeStatus], str, str]] = {
    "all are up": (UP, "good", "All is well; reads and writes go on."),
    "one is down": (
        [node("n1"), down("n2"), node("n3")],
        "warn",
        "n2 is down; reads and writes go on.",
    ),
    "one hangs": (
        [node("n1"), silent("n2"), node("n3")],
        "warn",
        "n2 is silent; reads and writes go on.",
    ),
    "others do not hear one": (
        [node("n1"), node("n2", state="suspected by 2"), node("n3")],
        "warn",
        "n2 is not heard by all others; reads and writes go on.",
    ),
    "two are down": (
        [node("n1"), down("n2"), down("n3")],
        "bad",
        "n2 and n3 are down; writes fail, and reads may fail or miss writes.",
    ),
    "one is down and one hangs": (
        [node("n1"), down("n2"), silent("n3")],
        "bad",
        "n2 is down, n3 is silent; writes fail, and reads may fail or miss writes.",
    ),
    "two of four are down": (
        [node("n1"), down("n2"), down("n3"), node("n4")],
        "bad",
        "n2 and n3 are down; writes go on, but in all partitions reads may fail or miss writes.",
    ),
    "and there are exact keys": (
        [node("n1", exact=EXACT), down("n2"), down("n3"), node("n4")],
        "bad",
        "n2 and n3 are down; writes go on, but in all partitions reads may fail or miss writes,"
        " and exact keys are refused.",
    ),
    "a disk is full": (
        [node("n1", state="read-only"), node("n2"), node("n3")],
        "warn",
        "n1 cannot write to its disk; reads and writes go on.",
    ),
    "two disks are full": (
        [node("n1", state="read-only"), node("n2", state="read-only"), node("n3")],
        "bad",
        "n1 and n2 cannot write to their disks; new data is refused, reads and deletes go on.",
    ),
    "memory is nearly full": (
        [node("n1"), node("n2"), node("n3", memory={"is_nearly_full": True})],
        "warn",
        "n3 has little memory left; reads and writes go on.",
    ),
    "no memory is left": (
        [node("n1"), node("n2"), node("n3", state="full")],
        "warn",
        "n3 has no memory left; reads and writes go on.",
    ),
    "one gets what it missed": (
        [node("n1", hints={"n2": 40}), node("n2"), node("n3")],
        "heals",
        "n2 gets what it missed; reads and writes go on.",
    ),
    "a disk was lost": (
        [node("n1"), node("n2", doubted=4), node("n3")],
        "heals",
        "n2 copies what it may lack; reads and writes go on.",
    ),
    "votes on exact keys were lost": (
        [node("n1"), node("n2", exact={"without_votes": 4}), node("n3")],
        "heals",
        "n2 copies votes on exact keys; reads and writes go on.",
    ),
    "most owners lost their votes": (
        [
            node("n1", exact=EXACT),
            node("n2", owned=8, exact={"without_votes": 8}),
            node("n3", owned=8, exact={"without_votes": 8}),
        ],
        "bad",
        "n2 and n3 copy votes on exact keys; reads and writes go on, but exact keys are refused in"
        " all partitions.",
    ),
    "most owners lost their votes, but the other has no exact keys": (
        [node("n1"), *(node(name, owned=8, exact={"without_votes": 8}) for name in ("n2", "n3"))],
        "heals",
        "n2 and n3 copy votes on exact keys; reads and writes go on.",
    ),
    "all owners lost their votes": (
        [node(name, owned=8, exact={"without_votes": 8}) for name in ("n1", "n2", "n3")],
        "bad",
        "n1, n2 and n3 copy votes on exact keys; reads and writes go on, but exact keys are refused"
        " in all partitions.",
    ),
    "one is down while another has lost its disk": (
        [node("n1"), down("n2"), node("n3", owned=8, doubted=8)],
        "bad",
        "n2 is down; writes go on, but in all partitions reads may fail or miss writes.",
    ),
    "a node joins": (
        [node("n1", handover={"left": 3}), node("n2"), node("n3"), node("n4")],
        "heals",
        "Partitions move to their new owners; reads and writes go on.",
    ),
}


@pytest.mark.parametrize("situation", SENTENCES)
def test_summary_sentence_matches_cluster_state(situation: str) -> None:
    nodes, level, sentence = SENTENCES[situation]
    assert health_of(watched(*[nodes] * 8))[:2] == (level, sentence)


def voteless(name: str) -> NodeStatus:
    return node(name, owned=8, exact={"without_votes": 3}, missing_votes=[0, 1, 2])


@pytest.mark.parametrize(
    ("nodes", "owners", "is_named"),
    [
        ([node("n1"), voteless("n2"), voteless("n3")], "n1 n2 n3", True),
        ([node("n1"), voteless("n2"), node("n3")], "n1 n2 n3", False),
        ([down("n1"), voteless("n2"), node("n3")], "n1 n2 n3", False),
        ([down("n1"), voteless("n2"), voteless("n3")], "n1 n2 n3", True),
        ([node("n1"), voteless("n2")], "n1 n2", False),
        ([voteless("n1"), voteless("n2")], "n1 n2", True),
        ([voteless("n1")], "n1", False),
    ],
)
def test_summary_names_accept_loss_only_if_too_few_owners_have_votes_to_copy(
    nodes: list[NodeStatus], owners: str, is_named: bool
) -> None:
    history, names = History(), tuple(owners.split())
    one = sample(1000.0, *nodes, owners=(names,) * 8)
    history.add(replace(one, status=replace(one.status, n=len(names))))
    assert ("`dynamo-ray repair accept-loss`" in health_of(history).more) == is_named


def test_summary_counts_partitions_with_missing_replicas() -> None:
    two, other = ("n1", "n2", "n3"), ("n1", "n3", "n4")
    nodes = [node("n1"), down("n2"), node("n3"), node("n4")]
    for owners, expected in (
        ((two,) * 8, "All 8 partitions have 2 of 3 copies up."),
        ((two,) * 3 + (other,) * 5, "Of 8 partitions 3 have 2 of 3 copies up."),
    ):
        assert expected in health_of(watched(*[nodes] * 8, owners=owners)).more


def test_restarted_node_gets_a_grace_period_before_it_is_reported_as_suspected() -> None:
    late = [node("n1"), again("n2", state="suspected by 2"), node("n3")]
    history = watched(UP, *[[node("n1"), down("n2"), node("n3")]] * 5, late)
    assert health_of(history).sentence == "n2 comes back; reads and writes go on."
    history.add(sample(1007.0, node("n1"), again("n2"), node("n3")))
    for second in range(1008, 1013):
        history.add(sample(float(second), *late))
    assert health_of(history).sentence == "n2 comes back; reads and writes go on."
    history.add(sample(1018.0, *late))
    assert health_of(history).sentence == "n2 is not heard by all others; reads and writes go on."


def test_missing_coordinator_is_reported_as_outage() -> None:
    history = watched(*[UP] * 3)
    assert "failed" in health_of(history).more
    for second in (1003.0, 1005.0):
        history.add(sample(second, coordinators=[{"name": "c1", "state": "down"}]))
    assert health_of(history)[:2] == (
        "bad",
        "c1 is down; nothing can be read or written without a coordinator.",
    )
    assert "failed" not in health_of(history).more, "no coordinator counts the failures"
    assert healing(history)[0][:3] == ("c1 is down", "for 2 s", "until it runs and can be reached")


def test_stopped_cluster_is_reported_as_unreachable() -> None:
    nodes = [down("n1"), down("n2"), down("n3")]
    history = watched(UP, nodes, coordinators=[{"name": "c1", "state": "down"}])
    assert health_of(history).level == "away"
    assert health_of(history).sentence.startswith("No member answers")


def test_summary_reports_share_of_failed_requests() -> None:
    history = History()
    for second in range(8):
        rows = [["put", "ok", 75 * second], ["get", "failed", 25 * second]]
        metrics = {"c1": {"dynamo_operations_total": rows}}
        history.add(sample(1000.0 + second, metrics=metrics))
    assert health_of(history)[:2] == ("bad", "25 % of attempts fail, retries included.")
    assert "700 attempts in the last minute, 175 failed." in health_of(history).more


def test_summary_reports_processor_shortage() -> None:
    history = History()
    for second in range(12):
        loop = {
            "dynamo_loop_busy_seconds_total": [[0.98 * second]],
            "dynamo_loop_starved_seconds_total": [[0.94 * second]],
        }
        metrics = {"c1": {**counts(5 * second), **loop}, **dict.fromkeys(("n1", "n2", "n3"), loop)}
        history.add(sample(1000.0 + second, metrics=metrics))
    assert health_of(history).sentence.startswith("The members are short of CPU time;")
    assert "Members waited for a processor for 94 % of the last minute" in health_of(history).more
    summary = summary_of(history)
    assert summary is not None
    assert summary.members[0].busy == pytest.approx(0.04)


def test_idle_cluster_is_reported_as_healthy() -> None:
    summary = health_of(watched(*[UP] * 8, puts=0))
    assert summary[:2] == ("good", "All is well; nobody reads or writes just now.")


def test_cluster_is_not_reported_as_idle_if_clients_send_requests_directly_to_nodes() -> None:
    history, took = History(), Histogram()
    for second in range(8):
        took.observe(0.002)
        nodes = {"n1": {"dynamo_node_request_seconds": [["fetch", took.to_row()]]}}
        idle = {"dynamo_operations_total": [["get", "ok", 0]]}
        history.add(sample(1000.0 + second, metrics={"c1": idle, **nodes}))
    assert health_of(history).sentence == "All is well; reads and writes go on."


def test_hints_kept_only_briefly_are_not_reported() -> None:
    """Hints that exist only briefly, because a node was late once, do not count as a problem."""
    late = [node("n1", hints={"n2": 3}), node("n2"), node("n3")]
    assert health_of(watched(UP, UP, UP, UP, UP, late, late)).level == "good"
    assert not healing(watched(UP, UP, UP, UP, UP, late, late))


def test_briefly_silent_node_is_late_and_then_forgotten() -> None:
    late = [node("n1", state="suspected by 1"), silent("n2"), node("n3")]
    during, after = watched(UP, UP, UP, late, late), watched(UP, UP, UP, late, late, UP)
    assert health_of(during).sentence == (
        "n1 and n2 answer late; it is unknown whether reads and writes succeed."
    )
    assert health_of(after)[:2] == ("good", "All is well; reads and writes go on.")
    assert not any(events_in(history) or healing(history) for history in (during, after))
    assert health_of(watched(UP, UP, UP, *[late] * 4)).level == "bad"
    one = watched(UP, [node("n1"), silent("n2"), node("n3")])
    assert health_of(one)[:2] == ("heals", "n2 answers late; reads and writes go on.")


def test_killed_node_is_reported_as_down_and_not_as_hanging() -> None:
    """A killed node seems to hang briefly, because its sockets close after its memory is freed."""
    dying, gone = ([node("n1"), one, node("n3")] for one in (silent("n2"), down("n2")))
    for looks, state in (
        ([dying], "late"),
        ([dying, gone], "down"),
        ([dying, dying, gone], "down"),
    ):
        history = watched(UP, UP, *looks)
        summary = summary_of(history)
        assert summary is not None and summary.members[1].state == state
        assert [run[1] for run in summary_json(history)["runs"]["n2"]] == ["up", state]
        events = ["n2 does not answer any more"] if state == "down" else []
        assert [event.text for event in summary.events] == events


# ---- events


def texts(history: History) -> list[tuple[float, str]]:
    return [(event.at - 1000, event.text) for event in events_in(history)]


def test_events_describe_node_kill_and_recovery() -> None:
    away = [node("n1", hints={"n2": 70}), down("n2"), node("n3")]
    back = [node("n1", hints={"n2": 30}), again("n2", recovery={"seconds": 1.4}), node("n3")]
    whole = [node("n1"), again("n2"), node("n3")]
    before = watched(UP, UP, away)
    assert texts(before) == [(2, "n2 does not answer any more")]
    history = watched(UP, UP, away, away, away, back, whole)
    events = texts(history)
    assert [text for _, text in events] == [
        "n2's process ended",
        "n2 was started again and reads its data back",
        "n2 is back after 3 s",
        "n2 has caught up: it got 70 writes by hinted handoff",
    ]
    assert [round(at) for at, _ in events] == [2, 4, 5, 6]


def test_process_replaced_between_samples_is_reported() -> None:
    history = watched(UP, UP, [node("n1"), again("n2"), node("n3")])
    assert texts(history) == [(2, "n2's process ended, and another one took over")]


def test_unreachable_node_is_not_reported_as_crashed() -> None:
    history = watched(UP, [node("n1"), down("n2"), node("n3")], UP)
    assert texts(history)[0] == (1, "n2 could not be reached")


def test_events_describe_hanging_member_and_its_return() -> None:
    history = watched(UP, *[[node("n1"), silent("n2"), node("n3")]] * 15, UP)
    assert texts(history) == [
        (1, "n2 is silent: it takes connections and says nothing"),
        (16, "n2 is back after 15 s"),
    ]


def test_flapping_node_causes_only_one_hang_event_and_one_down_event() -> None:
    hung, gone = ([node("n1"), one, node("n3")] for one in (silent("n2"), down("n2")))
    history = watched(UP, *[hung] * 4, *[gone, gone, hung, hung, hung] * 3)
    assert [text for _, text in texts(history)] == [
        "n2 is silent: it takes connections and says nothing",
        "n2 does not answer any more",
    ]


def test_events_describe_node_joining_and_leaving() -> None:
    more = [*UP, node("n4")]
    history = watched(UP, UP, UP, UP, more, more, UP)
    assert texts(history) == [(4, "n4 has joined"), (6, "n4 has left the cluster")]


def test_events_report_a_full_disk_and_that_space_was_freed() -> None:
    full = [node("n1", state="read-only"), node("n2"), node("n3")]
    history = watched(UP, full, full, UP)
    assert texts(history) == [
        (1, "n1 cannot write to its disk: it takes no new data"),
        (3, "n1 takes new data again"),
    ]


def test_simultaneous_failures_are_reported_as_one_event() -> None:
    many = [node(f"n{number}") for number in range(1, 10)]
    gone = [down(one.name) if one.name != "n1" else one for one in many]
    history = watched(many, many, gone)
    assert texts(history) == [(2, "n2, n3, n4 and 5 more do not answer any more")]
    assert events_in(history)[0].label == "n2 and 7 more down"


def test_stable_cluster_has_no_events() -> None:
    assert texts(watched(*[UP] * 30)) == []


# ---- healing


@pytest.mark.parametrize(
    "numbers, share, left_s",
    [
        ([100, 80, 60, 40], 0.6, 2.0),
        ([0, 50, 100, 90, 80, 70], 0.3, 7.0),
        ([None, None, 100, 90, None, 70], 0.3, 7.0),
        ([10, 20, 30], 0.0, None),  # growing
        ([50, 50, 50, 50, 50], 0.0, None),  # stalled
        ([100, 90], 0.1, None),  # too few samples
        ([500, 0, 40, 30, 20, 10], 0.75, 1.0),  # an earlier backlog was cleared
        ([3, 2, 1, 0], 1.0, 0.0),
        ([], 1.0, 0.0),
    ],
)
def test_progress_estimate_omits_the_time_left_if_the_samples_cannot_predict_it(
    numbers: list[float | None], share: float, left_s: float | None
) -> None:
    pace = estimate_of([*map(float, range(len(numbers)))], numbers)
    assert pace.share == pytest.approx(share)
    assert pace.left_s == (None if left_s is None else pytest.approx(left_s))


def test_summary_shows_the_writes_and_time_remaining_in_a_hinted_handoff() -> None:
    kept = [[node("n1", hints={"n2": 600 - 50 * s}), node("n2"), node("n3")] for s in range(9)]
    [heal] = healing(watched(*kept))
    assert (heal.what, heal.much) == ("Hints for n2", "200 left")
    assert (heal.takes, heal.more) == ("about 4 s to go", "kept by n1, being handed off")


def test_summary_shows_the_keys_to_recover_and_the_pending_hints_of_a_node_that_is_down() -> None:
    history = watched(UP, *[[node("n1", hints={"n2": 9}), down("n2"), node("n3")]] * 5)
    away, writes = healing(history)
    assert away[:3] == ("n2 is down", "for 4 s", "until it runs and can be reached")
    assert away.more == "a restart reads 10 keys back"
    assert writes[:4] == ("Hints for n2", "9", "until n2 is back", "kept by n1")


def test_hanging_node_shows_pid_of_its_process() -> None:
    [heal] = healing(watched(UP, *[[node("n1"), silent("n2"), node("n3")]] * 5))
    assert heal[:3] == ("n2 is silent", "for 4 s", "until its process goes on")
    assert heal.more == "it lacks CPU time, or is paused (pid 102)"


def test_summary_says_how_much_space_to_free_on_a_full_disk() -> None:
    full = [node(name, state="read-only", disk={"missing": 7e6}) for name in ("n1", "n2")]
    [heal] = healing(watched([*full, node("n3")]))
    assert heal[:3] == ("Disk of n1 and n2", "7.0 MB to free", "then new data is taken again")
    [heal] = healing(watched([node("n1", state="read-only"), node("n2"), node("n3")]))
    assert heal[:2] == ("Disk of n1", "to be checked")
    [heal] = healing(watched([node("n1", state="full"), node("n2"), node("n3")]))
    assert heal[:2] == ("Memory of n1", "full")


def test_nearly_full_memory_is_shown_with_the_time_left_and_advice() -> None:
    memory = {"used": 90, "bound": 100, "is_nearly_full": True, "lasts_s": 600}
    more = health_of(watched([node("n1", memory=memory), node("n2"), node("n3")])).more
    assert more.startswith("At this growth, the memory lasts 10 min. A full node refuses new data")


def test_time_of_last_replica_comparison_is_shown() -> None:
    young = [node("n1", owned=3, repair={"round_s": None}), node("n2", owned=3, repair={})]
    old = [node("n1", owned=3, repair={"round_s": 90.0}), node("n2", repair={"round_s": None})]
    assert compared(watched(young)) == "no full round since the start"
    assert compared(watched(old)) == "all copies compared within the last 90 s"


# ---- outliers


def test_outlier_is_found_among_few_and_many_members() -> None:
    for many in (3, 5, 30):
        numbers = {f"n{place}": 0.004 for place in range(many)} | {"n1": 0.02}
        assert outliers(numbers, 0.005) == {"n1": pytest.approx(5.0)}


def test_member_is_no_outlier_if_it_differs_little_or_has_only_one_peer() -> None:
    assert not outliers({"n1": 0.001, "n2": 0.001, "n3": 0.004}, 0.005)
    assert not outliers({"n1": 0.001, "n2": 0.9}, 0.005)


def test_no_member_is_an_outlier_if_latencies_vary_widely_among_all() -> None:
    assert not outliers({"n1": 0.02, "n2": 0.03, "n3": 0.08, "n4": 0.12, "n5": 0.3}, 0.005)


def test_outlier_detection_has_few_false_alarms() -> None:
    """At most 1 % of members are flagged when latencies vary by a third, as on a busy machine."""
    chance = random.Random(7)
    for many in (3, 5, 30):
        found = sum(
            len(outliers({str(n): chance.lognormvariate(-4, 0.3) for n in range(many)}, 0.005))
            for _ in range(1000)
        )
        assert found <= many * 1000 * 0.01


def test_node_is_flagged_for_consistently_slow_replies_but_not_for_a_single_one() -> None:
    history = History()
    slow, fast = Histogram(), {name: Histogram() for name in ("n1", "n3")}
    fast["n3"].observe(5.0)
    for second in range(20):
        for _ in range(20):
            slow.observe(0.05)
            for one in fast.values():
                one.observe(0.002)
        took = {"n2": slow, **fast}
        metrics = {
            name: {"dynamo_node_request_seconds": [["fetch", its.to_row()]]}
            for name, its in took.items()
        }
        history.add(sample(1000.0 + second, metrics=metrics))
    summary = summary_of(history)
    assert summary is not None
    odd = {row.name: [*row.odd] for row in summary.members if row.odd}
    assert odd == {"n2": ["p99_s"]}


def test_maintenance_requests_are_excluded_from_request_rate() -> None:
    """Replica comparisons after a node's return do not count as requests."""
    history, took = History(), {"fetch": Histogram(), "upkeep": Histogram()}
    for second in range(8):
        took["fetch"].observe(0.002)
        for _ in range(100):
            took["upkeep"].observe(0.002)
        rows = [[kind, its.to_row()] for kind, its in took.items()]
        counted = {"n1": {"dynamo_node_request_seconds": rows}}
        history.add(sample(1000.0 + second, metrics=counted))
    summary = summary_of(history)
    assert summary is not None
    assert next(row.rate for row in summary.members if row.name == "n1") == pytest.approx(1)


# ---- page data


def test_dashboard_gets_the_full_history_as_json_once_and_then_only_new_samples() -> None:
    history = watched(*[UP] * 50)
    first = json.loads(json.dumps(summary_json(history)))
    assert first["owners"] == [[0, 1, 2]] * 8 and first["nodes"] == ["n1", "n2", "n3"]
    assert len(first["seconds"]["at"]) == 50
    assert first["now"]["writes"] == pytest.approx(100) and first["now"]["reads"] == 0
    history.add(sample(1050.0, metrics={"c1": counts(5000)}))
    later = summary_json(history, first["at"], first["ring"])
    assert later["seconds"]["at"] == [1050.0] and "owners" not in later
    assert summary_json(History()) == {"schema": "dynamo_ray.story/1", "at": None}


def test_request_rate_is_unknown_instead_of_zero_if_metrics_are_missing() -> None:
    history = watched(*[UP] * 5, metrics={})
    summary = summary_of(history)
    assert summary is not None and summary.now.reads is None
    assert set(chart_series(history)["reads"]) == {None}


def test_key_listing_requests_count_as_reads() -> None:
    history = History()
    for second in range(5):
        metrics = {"c1": {"dynamo_operations_total": [["keys", "ok", 10 * second]]}}
        history.add(sample(1000.0 + second, *UP, metrics=metrics))
    now = summary_of(history).now
    assert (now.reads, now.writes) == (10, 0)


def test_summary_shows_automatically_added_nodes_and_postponed_node_replacements():
    history, last = watched(UP, UP), sample(1002.0, *UP)
    done = [(5.0, "added node n2"), (1001.5, "added node n3")]
    following = FollowingStatus(300.0, "c1", done, ["n4 is not replaced"])
    history.add(replace(last, status=replace(last.status, following=following)))
    summary = summary_of(history)
    assert summary and [event.text for event in summary.events] == ["The cluster added node n3"]
    assert "n4 is not replaced" in summary.health.more


def test_page_and_metrics_show_missed_writes_with_the_estimate_of_the_node() -> None:
    progress = {"behind": {"left": 2, "total": 8, "left_s": 12.0, "is_stuck": False}}
    history = History()
    history.add(sample(1.0, node("n1"), node("n2"), node("n3", behind=2, progress=progress)))
    health, (heal,) = health_of(history), healing(history)
    assert health.level == "heals" and "Take no node down" in health.more
    assert (heal.takes, heal.share) == ("about 12 s to go", 0.75)
    numbers = history.now.numbers()
    assert numbers[""]["dynamo_healthy"] == [[0]]
    assert numbers["n3"]["dynamo_recovery_left_seconds"] == [["behind", 12.0]]


@pytest.mark.parametrize(("waiting", "is_starved"), [("n1", True), ("n2", True), ("n3", False)])
def test_silent_node_on_a_busy_machine_may_still_be_paused(waiting, is_starved) -> None:
    history = History()
    for second in range(10):
        n2 = node("n2", machine="a") if second < 5 else NodeStatus("n2", "silent", machine="a")
        nodes = node("n1", machine="a"), n2, node("n3", machine="b")
        waited = {"dynamo_loop_starved_seconds_total": [[0.8 * second]]}
        metrics = {one.name: waited for one in nodes if one.name == waiting and one.pid}
        history.add(sample(1000.0 + second, *nodes, metrics=metrics))
    [heal] = healing(history)
    assert health_of(history).sentence.startswith("n2 is silent")
    assert heal.more.startswith("it lacks CPU time, or is paused (pid 102)")
    assert heal.more.endswith("its machine is busy") == is_starved
