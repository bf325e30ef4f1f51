"""A lease ends on time although its owners restart, and one wrong clock never ends it early."""

import pytest

from dynamo_ray.core.exact.lease_dates import LeaseClock
from dynamo_ray.core.membership.cluster_time import Reading
from tests.sim.test_restored_locks import site


@pytest.mark.extended
@pytest.mark.parametrize("error_s", [-7200, 7200])
@pytest.mark.parametrize("wrong", ["client", 0, 1, 2])
@pytest.mark.parametrize("at_write", [False, True])
def test_lease_keeps_its_end_across_a_restart_with_one_wrong_clock(wrong, error_s, at_write):
    def set_clock(offset_s):
        if wrong == "client":
            one.worker.process.wall_offset_s = offset_s
        else:
            one.cluster.nodes[wrong].set_clock(offset_s)

    with site(1, native=at_write, inline_serving=at_write) as one:
        set_clock(error_s * at_write)
        one.wait(3)
        for key, ttl_s in [("over", 4), ("live", 10), ("live", 10)]:
            one.call(one.exact.put(key, b"v", ttl_s=ttl_s))
        set_clock(error_s * (not at_write))
        one.restart(down_s=5)
        assert not one.get("over").found
        one.wait(2.5)
        assert one.get("live").found
        one.wait(1.5)
        assert not one.get("live").found


@pytest.mark.extended
def test_nodes_warn_if_no_two_clocks_confirm_the_age_of_a_lease(monkeypatch):
    told = []
    monkeypatch.setattr(
        "dynamo_ray.server.node.exact_keys._log.warning", lambda x, *_: told.append(x)
    )
    with site(1) as one:
        one.call(one.exact.put("lease", b"v", ttl_s=20))
        for hours, node in enumerate(one.cluster.nodes):
            node.set_clock(3600 * hours)
        one.restart()
        one.wait(5)
        assert one.get("lease").found and any("may expire late" in text for text in told)


@pytest.mark.parametrize(
    ("offset_s", "now_s", "expected"),
    [(9000, 130, (29_000, False)), (12_600, 130, (29_000, True)), (9500, 7, (7000, True))],
    ids=["restart", "clock set ahead", "reboot"],
)
def test_one_machine_counts_only_the_time_that_its_uptime_confirms(offset_s, now_s, expected):
    date = LeaseClock(Reading(9000, 9000), True).date(100_000)
    assert LeaseClock(Reading(offset_s, offset_s), True).age_ms(date, now_s * 1000) == expected
