"""Tests of a node's estimates of its progress and the time left."""

from dynamo_ray.core.node.progress import Progress

WEEK_S = 604_800


def test_estimate_ignores_long_waits_and_earlier_work() -> None:
    progress = Progress()
    progress.on_sample(0, {"behind": 100})
    for began_s, left in ((WEEK_S, 90), (2 * WEEK_S, 50)):
        waiting = progress.status(began_s)["behind"]
        assert waiting["is_stuck"] and waiting["left_s"] is None
        for step in range(3):
            progress.on_sample(began_s + step, {"behind": left - 10 * step})
        expected = {"left": left - 20, "total": 100, "left_s": left / 10 - 2, "is_stuck": False}
        assert progress.status(began_s + 2) == {"behind": expected}
    progress.on_sample(3 * WEEK_S, {"behind": 0})
    assert progress.status(3 * WEEK_S) == {}


def test_limit_is_named_only_while_work_keeps_waiting_for_it() -> None:
    progress = Progress()
    progress.on_sample(0, {"behind": 1})
    for is_used_up, ticks, named in ((True, 1, []), (True, 10, ["limit"]), (False, 20, [])):
        for _ in range(ticks):
            progress.on_limit("limit", is_used_up)
        assert progress.limited_by == named
