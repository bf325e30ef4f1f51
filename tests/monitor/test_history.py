"""Tests of the monitoring history: rates across restarts, gaps, state changes and retention."""

from typing import Any

import pytest

from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.samples import Sample
from tests.monitor.samples import coordinator, counts, node, sample

PUTS = "dynamo_operations_total"
TOOK = "dynamo_request_seconds"


def _history(*samples: Sample) -> History:
    history = History()
    for one in samples:
        history.add(one)
    return history


def test_rate_is_per_second_at_any_sample_interval() -> None:
    history = _history(
        sample(100.0, metrics={"c1": counts(1000)}),
        sample(101.0, metrics={"c1": counts(1010)}),
        sample(103.0, metrics={"c1": counts(1050)}),
        sample(103.5, metrics={"c1": counts(1050)}),
    )
    assert history.times() == [100.0, 101.0, 103.0, 103.5]
    assert history.rate(PUTS) == [None, 10.0, 20.0, 0.0], "the first reading has no rate"
    assert history.rate(PUTS, op="put", outcome="ok") == history.rate(PUTS, member="c1")
    assert history.rate(PUTS, op="get") == [None, 0.0, 0.0, 0.0]
    assert history.rate(PUTS, since=103.0) == [20.0, 0.0] and history.times(103.0) == [103.0, 103.5]
    assert history.rate(TOOK) == [None, 10.0, 20.0, 0.0], "a histogram's rate is that of its count"
    assert history.total(PUTS) == 50 and history.total(PUTS, since=102.0) == 40


def test_rate_is_correct_after_counter_restart() -> None:
    away = [coordinator(state="down", pid=0)]
    back = [coordinator(pid=201, uptime_s=1.0)]
    more = [coordinator(pid=201, uptime_s=2.0)]
    history = _history(
        sample(100.0, metrics={"c1": counts(1000)}),
        sample(101.0, metrics={"c1": counts(1010)}),
        sample(102.0, metrics={}, coordinators=away),
        sample(103.0, metrics={"c1": counts(2000)}, coordinators=back),
        sample(104.0, metrics={"c1": counts(2007)}, coordinators=more),
    )
    assert history.rate(PUTS) == [None, 10.0, None, None, 7.0]


@pytest.mark.parametrize(
    ("puts", "told"),
    [(3000, {"pid": 201}), (3000, {"uptime_s": 0.5}), (5, {})],
    ids=["another process", "with the same number", "only the counters tell"],
)
def test_a_restart_between_two_samples_is_noticed(puts: int, told: dict[str, Any]) -> None:
    pool = [coordinator(**{"uptime_s": 101.0, **told})]
    history = _history(
        sample(100.0, metrics={"c1": counts(1000)}),
        sample(101.0, metrics={"c1": counts(puts)}, coordinators=pool),
    )
    assert history.rate(PUTS) == [None, None]


def test_missing_sample_is_not_counted_as_zero() -> None:
    """A member without metrics, such as a down one, yields None instead of 0."""
    silent = [coordinator(state="silent", pid=0)]
    history = _history(
        sample(100.0, metrics={}),
        sample(101.0, metrics={}),
        sample(102.0, node("n1", keys=0), node("n2", state="down", pid=0), coordinators=silent),
    )
    assert history.rate(PUTS) == [None] * 3
    assert history.gauge("dynamo_keys", member="n2") == [10, 10, None]
    assert history.gauge("dynamo_keys", member="n1") == [10, 10, 0]
    assert history.gauge("dynamo_keys") == [30, 30, 0]


def test_hinted_writes_are_summed_by_target_node_and_by_holding_node() -> None:
    history = _history(
        sample(1.0),
        sample(2.0, node("n1", hints={"n3": 5, "n2": 1}), node("n2", hints={"n3": 2})),
    )
    assert history.gauge("dynamo_hints") == [0, 8]
    assert history.gauge("dynamo_hints", owner="n3") == [0, 7]
    assert history.gauge("dynamo_hints", member="n2", owner="n3") == [0, 2]


def test_quantiles_and_durations_are_computed_from_histograms() -> None:
    def metrics_of(*seconds: float) -> dict[str, Any]:
        taken = Histogram()
        for one in seconds:
            taken.observe(one)
        return {"c1": {TOOK: [["get", taken.to_row()]]}}

    history = _history(
        sample(10.0, metrics=metrics_of(5.0)),
        sample(11.0, metrics=metrics_of(5.0, 0.001, 0.001)),
        sample(12.0, metrics=metrics_of(5.0, 0.001, 0.001)),
        sample(13.0, metrics=metrics_of(5.0, 0.001, 0.001, 0.2)),
    )
    fast, slow = pytest.approx(0.001, rel=0.4), pytest.approx(0.2, rel=0.4)
    assert history.quantiles(TOOK, 0.99) == [None, fast, None, slow]
    assert history.quantiles(TOOK, 0.99, op="put") == [None] * 4
    whole = history.durations(TOOK)
    assert whole.count == 3 and whole.total_s == pytest.approx(0.202)
    assert history.durations(TOOK, since=13.0, member="c1").count == 1


def test_state_changes_are_recorded_with_time() -> None:
    def at(second: float, **overrides: Any) -> Sample:
        return sample(second, node("n1", **overrides), node("n2"))

    history = _history(
        at(1.0),
        at(2.0),
        at(3.0, state="suspected by 1"),
        at(4.0, state="suspected by 2"),
        at(5.0, state="down", pid=0, incarnation=""),
        at(20.0, pid=7, incarnation="n1#2", recovery={"seconds": 12.5}),
        sample(21.0, node("n2")),
    )
    assert [(run.at, run.state) for run in history.runs["n1"]] == [
        (1.0, "up"),
        (3.0, "suspected"),
        (5.0, "down"),
        (7.5, "recovering"),
        (20.0, "up"),
        (21.0, "left"),
    ]
    assert history.runs["n1"][4].pid == 7
    assert [run.state for run in history.runs["n2"]] == ["up"]


def test_node_that_returns_without_a_restart_is_not_shown_as_recovering() -> None:
    history = _history(
        sample(1.0, node("n1", recovery={"seconds": 9.0})),
        sample(2.0, node("n1", state="down", pid=0, incarnation="")),
        sample(20.0, node("n1", recovery={"seconds": 9.0})),
    )
    assert [run.state for run in history.runs["n1"]] == ["up", "down", "up"]


def test_old_samples_are_dropped_but_current_state_is_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dynamo_ray.monitor.history.BLOCK_SAMPLES", 10)
    history = History(keep_s=60)
    for at in range(1, 151):
        history.add(sample(float(at), metrics={"c1": {PUTS: [["put", "ok", at]]}}))
    assert 60 <= len(history.times()) <= 71
    assert history.times() == [float(at) for at in range(int(history.began_at), 151)]
    assert set(history.rate(PUTS)) == {1.0}, "the rate must hold across part boundaries"
    assert [run.at for run in history.runs["n1"]] == [1.0]
    history.add(sample(151.0, node("n1"), node("n2")))
    assert history.runs["n3"][-1].state == "left"
    history.add(sample(300.0, node("n1"), node("n2")))
    assert "n3" not in history.runs


def test_history_is_cleared_if_the_clock_goes_back() -> None:
    history = _history(sample(500.0), sample(501.0), sample(100.0))
    assert history.times() == [100.0] and history.began_at == 100.0


def test_history_ignores_unknown_metrics_from_a_newer_release() -> None:
    unknown = {"dynamo_news_total": [[1]], PUTS: [["put", "ok", "blue", 3]], TOOK: [["get", 7]]}
    history = _history(sample(1.0, metrics={"c1": unknown}), sample(2.0, metrics={"c1": unknown}))
    assert history.rate(PUTS) == [None, None]
