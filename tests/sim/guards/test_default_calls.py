"""Plants bugs that hit calls with default options, and expects sim/black_box/ to notice each.

The runs are random seeds of `mixed`, without the C code, so that all calls pass the changed lines.
"""

from functools import cache

import pytest

from dynamo_ray.client.transport import reading_first
from dynamo_ray.core.coordination.clock_read import ClockRead
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.requests import ClocksRequest, GetRequest
from dynamo_ray.sim.plan import draw_plan
from dynamo_ray.sim.run import run_seed
from dynamo_ray.sim.virtual.world import World
from tests.core.exact.breaks import rewrite

pytestmark = [pytest.mark.extended, pytest.mark.timeout(0)]

# The checker that must notice, the function, its right text, and the text with the bug.
BUGS = {
    "default puts read one owner": (
        "puts_overwrite",
        ClocksRequest._get,
        "route, quorum, strict,",
        "route, quorum if strict else 1, strict,",
    ),
    "default gets wait for one owner": (
        "values_kept",
        GetRequest._get,
        "Get(fetch, route, quorum,",
        "Get(fetch, route, quorum if self._message.options.strict or quorum == 3 else 1,",
    ),
    "a put drops its TTL after the read": (
        "values_expire",
        reading_first.after_read,
        "), ttl_ms",
        "), 0",
    ),
    "a degraded read does not degrade its put": (
        "puts_overwrite",
        ClockRead._finish,
        "GetOutcome(clocks, degraded,",
        "GetOutcome(clocks, False,",
    ),
    "no read of clocks while any node is suspected": (
        "writes_accepted",
        ClockRead._finish,
        "if degraded and (self._strict or",
        "if (degraded or self._route.suspected) and (True or",
    ),
    "no write while any node is suspected": (
        "writes_accepted",
        Put.start,
        "if alive < self._w",
        "if alive < self._w or self._route.suspected",
    ),
    "a put by stand-ins is not degraded": (
        "puts_overwrite",
        Put._end,
        "if self._is_degraded",
        "if False",
    ),
    "a quick stand-in degrades a put": (
        "owners_answer",
        Put._answer_if_decided,
        "if not self._has_strict_quorum(self._acks) and",
        "if False and",
    ),
    "full hints fail a put": (
        "writes_accepted",
        Put.on_refused,
        "self._full_stand_ins += (node,)",
        "return self._end(Code.UNKNOWN, 1)",
    ),
    "large batches take the clocks of one owner": (
        "puts_overwrite",
        ClockRead._finish,
        "= list(joined),",
        "= list(self._answers[nodes[0]] if count > 16 and nodes else joined),",
    ),
    "deletes replace nothing": (
        "puts_overwrite",
        reading_first.after_read,
        "value, read[1],",
        'value, b"" if value is None else read[1],',
    ),
}


def objections(seed: int) -> set[str]:
    without = dict(native=False, inline_serving=False, exact_clients=0, redis_clients=0)
    return {one.checker for one in run_seed(seed, ladder=False, **without).verdicts if not one.ok}


objections_without_bug = cache(objections)


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_breaks_a_promise(bug, monkeypatch, first_seed) -> None:
    checker, *change = BUGS[bug]
    with monkeypatch.context() as patch:
        rewrite(*change, patch)
        seed = first_seed(lambda at: draw_plan(World(at)).episodes and checker in objections(at))
    assert not objections_without_bug(seed)
