"""Plants bugs that hit calls with default options, and expects sim/black_box/ to notice each.

The runs are random seeds of `mixed`, without the C code, so that all calls pass the changed lines.
"""

from functools import cache

import pytest

from dynamo_ray.core.client import second_puts
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.requests import GetRequest, PutRequest
from dynamo_ray.sim.plan import draw_plan
from dynamo_ray.sim.run import run_seed
from dynamo_ray.sim.virtual.world import World
from tests.core.exact.breaks import rewrite

pytestmark = [pytest.mark.extended, pytest.mark.timeout(0)]

# The checker that must notice, the function, its right text, and the text with the bug.
BUGS = {
    "default puts leave survivors": (
        "puts_overwrite",
        PutRequest._mint,
        "overwrites = ",
        "overwrites = message.options.strict and ",
    ),
    "resent puts leave survivors": (
        "puts_overwrite",
        PutRequest._mint,
        "overwrites = ",
        "overwrites = not again and ",
    ),
    "default gets wait for one owner": (
        "values_kept",
        GetRequest.__init__,
        "Get(fetch, route, r,",
        "Get(fetch, route, r if message.options.strict or r == 3 else 1,",
    ),
    "a second put drops the TTL": (
        "values_expire",
        second_puts.second_put,
        "contexts=reply.contexts",
        "contexts=reply.contexts, ttls_ms=[0] * len(first.keys)",
    ),
    "a failed second put says that nothing was applied": (
        "values_written",
        second_puts.finished,
        "set(first.unfinished)",
        "()",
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
    "large batches leave survivors": (
        "puts_overwrite",
        PutRequest._mint,
        "overwrites = ",
        "overwrites = len(message.keys) <= 64 and ",
    ),
    "deletes leave survivors": (
        "puts_overwrite",
        PutRequest._mint,
        "overwrites = ",
        "overwrites = None not in values and ",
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
