"""Tries every order of a few steps in short programs on one key (order_search.py).

order_scenarios.py has the programs. CI tries one step in every program, and two steps in one of
them. `-m slow` tries two steps in every program, and, in two programs, three faults that last until
the calls have returned. Beyond one step, the later callers begin at the first mint. Run with `-s`
to see the numbers of cases. A failure names its steps, which `search(..., only=steps)` repeats.
"""

from unittest.mock import patch

import pytest

from dynamo_ray.core.coordination.minted_keys import MintedKeys
from dynamo_ray.core.coordination.requests import GetRequest
from dynamo_ray.core.versions import duplicate_puts
from tests.sim.order_scenarios import ANY_TIME, AT_ONCE, SCENARIOS
from tests.sim.order_search import Setup, search

pytestmark = pytest.mark.extended

IN_C, IN_PYTHON = Setup(), Setup(nodes=4, is_native=False)
IN_CLIENTS = Setup(nodes=4, is_embedded=True)
SETUPS = IN_C, IN_PYTHON, IN_CLIENTS
# The programs that get as many steps in the other setups as in the first.
CENTRAL = "update, put, replace", "stale owner, replace"
CHAINS = "hidden duplicate, two chains"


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


def test_no_order_of_two_steps_undoes_a_write_that_begins_with_the_first_mint():
    check(CENTRAL[0], IN_C, 2, overlap=AT_ONCE)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, setup",
    [*((name, IN_C) for name in SCENARIOS), *((x, y) for x in CENTRAL for y in SETUPS[1:])],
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


def is_safe_without_loss(side, merged, _):
    return duplicate_puts._visible_puts(side) <= duplicate_puts._visible_puts(merged)


@pytest.mark.parametrize(
    "where, name, broken, scenario, rule",
    [
        (GetRequest, "_mark_puts", lambda *_: None, "put, replace", "values_kept"),
        (MintedKeys, "_must_spare", lambda *_: False, "put, replace twice", "values_kept"),
        (duplicate_puts, "_has_successors", is_safe_without_loss, CHAINS, "contexts_replace"),
    ],
    ids=["reads mark nothing", "second puts spare nothing", "any loss shows a duplicate"],
)
def test_search_finds_the_loss_if_a_rule_is_broken(where, name, broken, scenario, rule):
    with patch.object(where, name, broken):
        found = search(SCENARIOS[scenario]._replace(overlap=AT_ONCE), Setup(3, False), 2, 1)
    assert rule in found.failures[0]
