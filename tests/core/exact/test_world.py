"""Random runs on exact keys, each of which must be linearizable and must not hang.

To print the events of a failing seed, run `python -m tests.core.exact.world SEED [N]`. `make soak`
does 50,000 runs, with more than a million operations.
"""

from collections import Counter

import pytest

from tests.core.exact.world import World

SEEDS = 50


@pytest.mark.extended
@pytest.mark.parametrize(
    ("n", "part"),
    [(n, i) for n, times in ((3, 6), (5, 2), (4, 1), (2, 1), (1, 1)) for i in range(times)],
)
def test_random_paxos_simulations_terminate_with_linearizable_histories(
    n: int, part: int, seeds: range
) -> None:
    count: Counter[str] = Counter()
    many = max(SEEDS, len(seeds) // 4)
    for seed in range(many * part, many * (part + 1)):
        world = World(seed, n)
        wrong = world.run()
        assert not wrong, f"python -m tests.core.exact.world {seed} {n}\n{wrong}"
        count += world.count
    assert count["undecided"] == 0
    assert count["answered"] > 5 * count["unanswered"] > 0
    assert count["committed"] > 0
    assert n == 1 or count["accepts of several keys" if n == 3 else "accepts of one key"] > 0


def test_same_seed_gives_the_same_run() -> None:
    logs = []
    for _ in range(2):
        world = World(7, tells=True)
        world.run()
        logs.append(world.event_log)
    assert logs[0] == logs[1] != []
