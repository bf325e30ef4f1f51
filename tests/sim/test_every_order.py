"""Tries every order of a few steps in short programs on one key (order_search.py).

order_scenarios.py has the programs. CI tries one step in every program, and two steps in one of
them. In a few it also lets the nodes forget puts, machines stop, and faults outlast the tombstones.
`-m slow` tries more setups, two steps in every program, and, in two programs, three faults that
last until the calls have returned. Beyond one step, the later callers begin at a fixed message. Run
with `-s` to see the numbers of cases. A failure names its steps, which `search(..., only=steps)`
repeats.
"""

from math import inf
from unittest.mock import patch

import pytest

from dynamo_ray.core.client.call import Call
from dynamo_ray.core.coordination.requests import ClocksRequest
from dynamo_ray.core.replica import replica
from dynamo_ray.core.versions.tickets import with_rivals
from dynamo_ray.core.versions.version import clock_of
from tests.sim.order_scenarios import AFTER_READ, ANY_TIME, AT_ONCE, NEVER, SCENARIOS
from tests.sim.order_search import Setup, search

pytestmark = pytest.mark.extended

IN_C, IN_PYTHON = Setup(), Setup(nodes=4, is_native=False)
IN_CLIENTS = Setup(nodes=4, is_embedded=True)
SETUPS = IN_C, IN_PYTHON, IN_CLIENTS
# The programs that get as many steps in the other setups as in the first.
CENTRAL = "update, put, replace", "stale owner, replace", "race, delete"
FORGETS, STOPS = dict(forgets=True), dict(with_stops=True)
WAITS = STOPS | dict(waits=True)
# Each program, what else may happen in it, and whether CI tries that in the first setup.
HARSH = [
    ("create, replace", FORGETS, True),
    ("delete, replace", FORGETS, False),
    ("batch, replace", FORGETS, False),
    ("race, delete", FORGETS, True),
    ("put, add", STOPS, True),
    ("put, put", STOPS | FORGETS, False),
    ("stale owner, delete, put", STOPS, False),
    ("long time-out, delete", WAITS, True),
    ("update, delete", WAITS, False),
    ("put, delete", WAITS, False),
]


def check(name, setup, bound, **changes):
    found = search(SCENARIOS[name]._replace(**changes), setup, bound)
    print(f"\n{name} ({setup}): {found.cases} cases of up to {bound} steps")
    assert not found.failures, found.failures[0]
    assert found.cases > 5**bound, "the search has found too few points"


@pytest.mark.parametrize(
    "name, setup",
    [
        pytest.param(name, one, marks=() if one == IN_C or name in CENTRAL else pytest.mark.slow)
        for name in SCENARIOS
        for one in SETUPS
    ],
    ids=str,
)
def test_no_order_of_one_step_breaks_a_promise(name, setup):
    check(name, setup, 1)


@pytest.mark.parametrize(
    "name, setup",
    [
        pytest.param(
            name, one._replace(**more), marks=() if in_ci and one == IN_C else pytest.mark.slow
        )
        for name, more, in_ci in HARSH
        for one in SETUPS
    ],
    ids=str,
)
def test_no_promise_rests_on_what_nodes_remember_or_on_a_timer(name, setup):
    check(name, setup, 1, **({"overlap": NEVER} if setup.waits else {}))


def test_no_order_of_two_steps_undoes_a_write_that_begins_with_the_first_mint():
    check(CENTRAL[0], IN_C, 2, overlap=AT_ONCE)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, setup",
    [
        *((name, IN_C) for name in SCENARIOS),
        *((name, one) for name in CENTRAL for one in SETUPS[1:]),
        *((name, IN_C._replace(**STOPS, **FORGETS)) for name in ("put, add", "race, delete")),
    ],
    ids=str,
)
def test_no_order_of_two_steps_breaks_a_promise(name, setup):
    check(name, setup, 2, **at_once(name))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["short time-out, add", CENTRAL[0]])
def test_no_order_of_three_faults_breaks_a_promise(name):
    check(name, IN_C, 3, has_early_ends=False, **at_once(name))


def at_once(name):
    """Return the changes to a scenario with which its later programs begin at the first mint."""
    return {"overlap": AT_ONCE} if SCENARIOS[name].overlap == ANY_TIME else {}


def at_arrival(held, context, ticket):
    return clock_of(held)


def never_overtaken(held, context, ticket):
    return with_rivals(held, context, ticket) or clock_of(held)


def lower_ticket_stays(held, context, ticket):
    return context


# What is broken and how, the program with its overlap and setup, and the rule that must notice.
BREAKS = {
    "a put replaces what it finds, and nodes forget": (
        (replica, "with_rivals", at_arrival),
        ("create, replace", AT_ONCE, FORGETS, "values_kept"),
    ),
    "a put replaces what it finds, and a node freezes": (
        (replica, "with_rivals", at_arrival),
        ("put, add", NEVER, STOPS, "values_kept"),
    ),
    "a put replaces a later rival": (
        (replica, "with_rivals", never_overtaken),
        ("put, put", AFTER_READ, {}, "values_kept"),
    ),
    "a put replaces no rival": (
        (replica, "with_rivals", lower_ticket_stays),
        ("race of three", AFTER_READ, {}, "puts_overwrite"),
    ),
    "a put reads one owner": (
        (ClocksRequest, "_usual_quorum", 1),
        ("stale owner, delete, put", NEVER, {}, "puts_overwrite"),
    ),
    "a program of any age resends": (
        (Call, "_life_s", lambda *_: inf),
        ("long time-out, delete", NEVER, WAITS, "contexts_replace"),
    ),
}


@pytest.mark.parametrize("what", BREAKS)
def test_search_finds_the_loss_if_a_rule_is_broken(what):
    broken, (name, overlap, more, rule) = BREAKS[what]
    with patch.object(*broken):
        found = search(SCENARIOS[name]._replace(overlap=overlap), Setup(3, False, **more), 1, 1)
    assert rule in found.failures[0]
