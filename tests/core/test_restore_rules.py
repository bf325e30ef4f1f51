"""Enumerates the histories of a cluster, and checks the verdict on a restore without options."""

from itertools import product

import pytest

from dynamo_ray.core.restore_rules import Differences, Target, judge

DAY = 86_400.0
# The values of `times.grace_s` from the backup until now.
GRACES = [days for count in (1, 2, 3) for days in product((1, 10, 30), repeat=count)]
CHANGES = [Differences(*counts) for counts in product((0, 5), repeat=3)]
OTHER = Target(False, DAY, 10 * DAY, 10 * DAY, 0, True, None, False)


@pytest.mark.parametrize("is_recorded", [True, False])
def test_own_cluster_gets_a_value_back_only_if_no_tombstone_can_have_left(is_recorded):
    for graces, days, found, was_used in product(GRACES, (0, 5, 20, 40), CHANGES, (False, True)):
        saved = graces[0] * DAY if is_recorded else None
        changes = len(graces) - 1
        target = Target(True, days * DAY, graces[-1] * DAY, saved, changes, was_used, None, False)
        refuses = judge(target, found).refuses
        if found.exact or (found.ordinary and days >= min(graces)):
            assert refuses, (graces, days, found)
        elif not found.ordinary or changes <= is_recorded:
            assert not refuses, (graces, days, found)


@pytest.mark.parametrize("age_s", [-DAY, 20_000 * DAY])
def test_backup_with_a_wrong_date_or_none_counts_as_old(age_s):
    assert judge(OTHER._replace(is_origin=True, age_s=age_s), Differences(ordinary=1)).refuses


def test_other_cluster_gets_values_only_if_no_program_can_have_deleted_them():
    flags = False, True
    cases = product(flags, (None, 60, 11 * DAY), flags, (-DAY, DAY, 400 * DAY), CHANGES)
    for was_used, interrupted_s, has_forgotten, age_s, found in cases:
        target = OTHER._replace(
            age_s=age_s, was_used=was_used, interrupted_s=interrupted_s, has_forgotten=has_forgotten
        )
        is_repeated = interrupted_s == 60 and not has_forgotten and not found.disputed
        verdict = judge(target, found)
        expected = (0, 0) if not was_used or is_repeated else (found.ordinary, found.exact)
        assert (verdict.ordinary, verdict.exact) == expected, (target, found)
