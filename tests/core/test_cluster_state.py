"""Tests of the states of a cluster, over every combination of signs."""

import re
from itertools import product

import pytest

from dynamo_ray.core.cluster_state import TABLE, Act, InRay, Record, Signs, State, refusal, state_of

EITHER = False, True
COMMANDS = None, State.STARTING, State.STOPPING
ALL = [Signs(*one) for one in product(Record, EITHER, COMMANDS, *[EITHER] * 6, InRay)]


def test_every_state_occurs_and_has_a_row():
    assert {*map(state_of, ALL)} == {*State} == TABLE.keys()


def test_nothing_is_deleted_or_called_stopped_while_anything_may_run_or_come_back():
    for signs in ALL:
        row = TABLE[state_of(signs)]
        if row.delete is Act.RUNS or row.stop is Act.NOTHING:
            assert not (signs.is_held or signs.answers or signs.has_lease_elsewhere), signs
            assert not (signs.command or signs.is_launched_ray_alive), signs
            assert signs.in_ray not in (InRay.REMAINS, InRay.WAITING, InRay.SERVING), signs
            # Without a recorded stop, only Ray's own word excuses an open port.
            is_in_doubt = signs.may_listen or signs.in_ray is InRay.SILENT
            assert (
                not is_in_doubt or signs.record is Record.STOPPED or signs.in_ray is InRay.NOTHING
            )


def test_start_never_ends_members_that_answer_unless_ray_shows_them_as_remains():
    for signs in ALL:
        if TABLE[state_of(signs)].start is Act.CLEARS and signs.in_ray is not InRay.REMAINS:
            assert not signs.answers and signs.in_ray is not InRay.SERVING, signs


@pytest.mark.parametrize("state", State)
def test_refusal_names_a_command_that_works_in_its_state(state):
    (command,) = re.findall(r"`dynamo-ray (\w+)", refusal("carts", state))
    if state is not State.ELSEWHERE and command != "clusters":  # which works in all
        assert getattr(TABLE[state], command) in (Act.RUNS, Act.CLEARS)
