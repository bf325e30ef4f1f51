"""Search for a simulator seed that fails once a safeguard has been removed."""

from __future__ import annotations

from collections.abc import Callable

MOST = 40  # a number of runs, so that results do not depend on the machine's speed


def first_seed(fails: Callable[[int], bool], first: int) -> int:
    """Return the first seed from `first` on for which `fails` is true."""
    seed = next((seed for seed in range(first, first + MOST) if fails(seed)), None)
    assert seed is not None, f"seeds {first} to {first + MOST - 1} all passed without the guard"
    return seed
