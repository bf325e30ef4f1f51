"""Damages every block of a node's disk in each way, and interrupts its recovery at every step.

Directories on their own allow many cheap cases: recovery must be repeatable, and report each loss.
In a simulated cluster, clients must afterwards read exactly what was acknowledged to them.
Run with `-s` to see the numbers of cases.

Files are read in parts of 1 KiB, and a pass has room for four keys. The bounds are:

- A directory is damaged before any one read of the block. A second recovery, a single pass and
  `data verify` must find the same. Each loss must cause a doubt, and a hole if an earlier state is
  back. CI tries two directories in blocks of 1 KiB. `-m slow` tries seven in blocks of 512 bytes,
  and an interrupted `data repair`.
- In the cluster, one of four nodes is damaged, which has both logs, snapshots, hints and removed
  tombstones. CI damages the logs in blocks of 2 KiB, makes other files only unreadable, and tries
  every fifth step of one recovery. `-m slow` damages all files in blocks of 1 KiB or less, and
  tries every step of two recoveries, and `data repair`.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import pytest

from dynamo_ray.storage.errors import ReadFailedError
from tests.sim.bad_disks import FORKS, ONE_PASS, SEVERAL_PASSES, Case, Scene, scene
from tests.storage.directories import Directory
from tests.storage.sectors import ONCE, UNREADABLE, BadBlock, Fault, every_fault

pytestmark = FORKS
extended, slow = pytest.mark.extended, pytest.mark.slow
C_PATH: dict[str, Any] = dict(native=True, inline_serving=True)


def check_all(what: str, cases: Iterable[Any], check: Callable[[Any], int | None]) -> None:
    """Check each case. `check` returns a number if it has made so many cases of one."""
    count, problems = 0, []
    for case in cases:
        try:
            count += check(case) or 1
        except AssertionError as error:
            count += 1
            problems.append(f"{case}: {error}")
    print(f"{what}: {count} cases, {len(problems)} failed")
    assert count and not problems, "\n".join(problems[:5])


# ---- directories

# The arguments of `Directory`: the seed, its node's end, the durability and the snapshots.
FIRST = [(1, "closed", "written", 1), (3, "rebooted", "synced", 2)]
FAILED_WRITE = (8, "killed", "written", 0, 16, 11)  # also the frames, and where a write fails
MEMORY = (7, "closed", "memory", 2)  # with this durability, each start begins a segment
MORE = [
    (2, "killed", "written", 0),
    (4, "rebooted", "written", 1),
    (5, "closed", "synced", 0),
    (6, "killed", "synced", 1),
    MEMORY,
]


@pytest.mark.parametrize(
    ("made", "block"),
    [
        *(pytest.param(one, 1024, marks=extended) for one in (*FIRST, FAILED_WRITE, MEMORY)),
        *(pytest.param(one, 512, marks=slow) for one in (*FIRST, FAILED_WRITE, *MORE)),
    ],
    ids=str,
)
def test_recovery_is_repeatable_and_reports_each_loss(made: Any, block: int) -> None:
    directory = Directory(*made)
    check_all("start", directory.faults(directory.start, block), directory.check_start)
    check_all("data repair", directory.faults(directory.repair, block), directory.check_repair)


@pytest.mark.parametrize(
    ("made", "act"),
    [
        *(pytest.param(one, "start", marks=extended) for one in FIRST),
        *(pytest.param(one, "start", marks=slow) for one in MORE),
        *(pytest.param(one, "repair", marks=slow) for one in (*FIRST, MORE[0])),
    ],
    ids=str,
)
def test_interrupted_recovery_still_reports_each_loss(made: Any, act: str) -> None:
    directory = Directory(*made)
    run, by_changes = getattr(directory, act), {}
    # One fault stands for all that lead to the same changes of the disk.
    for fault in directory.faults(run, 1024):
        if not fault.after:
            with suppress(ReadFailedError):
                run(disk := BadBlock(fault).put_on(directory.disk.killed()))
            by_changes.setdefault(tuple(disk.calls), fault)
    faults = by_changes.values()
    check_all(f"interrupted {act}", faults, lambda one: directory.check_interrupted(run, one))


# ---- a cluster


def check_cases(what: str, at: Scene, cases: Iterable[Case]) -> None:
    check_all(what, cases, at.check)


def faults_of(at: Scene, block: int, *earlier: Fault) -> list[Fault]:
    """Return each fault of the node's disk. Only a read that fails once comes at any read."""
    faults = every_fault(at.disk, at.run(Case(earlier)).reads, block)
    return [one for one in faults if not one.after or one.way == ONCE]


def is_in_log(fault: Fault) -> bool:
    return "log-" in fault.path


@extended
def test_cluster_keeps_its_data_whichever_block_of_a_log_is_damaged() -> None:
    with scene(SEVERAL_PASSES, **C_PATH) as at:
        faults = [one for one in faults_of(at, 2048) if is_in_log(one) and not one.after]
        check_cases("several passes", at, (Case((one,)) for one in faults))
    with scene(ONE_PASS, **C_PATH) as at:
        faults = [one for one in faults_of(at, 2048) if one.way == UNREADABLE]
        check_cases("one pass", at, (Case((one,)) for one in faults))


@slow
@pytest.mark.parametrize(
    ("keys_per_pass", "is_killed", "block", "plan"),
    [(SEVERAL_PASSES, False, 1024, C_PATH), (ONE_PASS, True, 512, {})],
    ids=["several passes in C after a stop", "one pass in Python after a kill"],
)
def test_cluster_keeps_its_data_whichever_block_is_damaged(keys_per_pass, is_killed, block, plan):
    with scene(keys_per_pass, is_killed, **plan) as at:
        check_cases("one fault", at, (Case((one,)) for one in faults_of(at, block)))


@slow
def test_cluster_keeps_its_data_after_data_repair() -> None:
    with scene(SEVERAL_PASSES, **C_PATH) as at:
        faults = [one for one in faults_of(at, 1024) if not one.after and "exact" not in one.path]
        check_cases("data repair", at, (Case((one,), repairs=True) for one in faults))


@pytest.mark.parametrize(
    "is_deep", [pytest.param(False, marks=extended), pytest.param(True, marks=slow)]
)
def test_cluster_keeps_its_data_if_more_damage_follows_a_verdict(is_deep: bool) -> None:
    with scene(ONE_PASS, **C_PATH) as at:
        first = at.lost_deletion()
        faults = faults_of(at, 1024 if is_deep else 1 << 20, first)
        faults = [one for one in faults if one.path.startswith("log-") and one.way == ONCE]
        faults = faults if is_deep else faults[::4]
        check_cases("two faults", at, (Case((first, one)) for one in faults))


@extended
def test_cluster_keeps_its_data_if_the_bookmarks_are_damaged_beside_the_log() -> None:
    with scene(ONE_PASS, **C_PATH) as at:
        first = at.bad_sector()
        faults = [one for one in faults_of(at, 1 << 20, first) if one.path == "BOOKMARKS"]
        cases = [Case((first, one)) for one in faults]
        cases += [one._replace(repairs=True) for one in cases[:2]]
        check_cases("log and bookmarks", at, cases)


@pytest.mark.parametrize(
    ("every", "fault"),
    [
        pytest.param(5, Scene.bad_sector, marks=extended),
        pytest.param(1, Scene.bad_sector, marks=slow),
        pytest.param(1, Scene.lost_deletion, marks=slow),
    ],
)
def test_cluster_keeps_its_data_wherever_the_recovery_is_interrupted(every: int, fault) -> None:
    with scene(SEVERAL_PASSES, **C_PATH) as at:
        faults = (fault(at),)
        steps = range(1, len(at.run(Case(faults)).changes) + 1, every)
        kinds = (True, False) if every == 1 else (True,)
        check_cases("interrupted", at, (Case(faults, one, k) for one in steps for k in kinds))
