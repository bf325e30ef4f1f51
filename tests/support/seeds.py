"""The recorded simulator seeds that fail once a safeguard has been removed."""

import fcntl
import json
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

MAX_SEEDS = 40  # a number of runs, so that results do not depend on the machine's speed
RECORDED = Path(__file__).with_name("failing_seeds.json")


@pytest.fixture
def first_seed(
    request: pytest.FixtureRequest, rewrite: bool
) -> Callable[[Callable[[int], bool]], int]:
    """A function that asserts that `fails` is true for the test's recorded seed, and returns it.

    A change to the servers can make that seed pass. With `--rewrite`, the function then searches
    for another, and records it.
    """
    name = request.node.callspec.id if hasattr(request.node, "callspec") else request.node.name
    first = json.loads(RECORDED.read_text()).get(name, 0)

    def search(fails: Callable[[int], bool]) -> int:
        if not rewrite:
            command = f"pytest --rewrite {shlex.quote(request.node.nodeid)}"
            assert fails(first), f"seed {first} passes without the guard; run: {command}"
            return first
        seed = next(filter(fails, range(first, first + MAX_SEEDS)), None)
        assert seed is not None, f"{MAX_SEEDS} seeds from {first} on all passed without the guard"
        if seed != first:
            _record(name, seed)
        return seed

    return search


def _record(name: str, seed: int) -> None:
    with RECORDED.open("r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # pytest workers run in parallel
        seeds = json.load(file) | {name: seed}
        file.seek(0)
        file.write(json.dumps(seeds, indent=2, sort_keys=True) + "\n")
        file.truncate()
