"""The windows in which the attempts of puts without a context may be minted (rule no-late-mints).

Such a put replaces whatever its minter holds, so a late mint would destroy later writes. Each
attempt therefore says until when it may be minted. A call that abandons an attempt holds its answer
until then. An attempt that misses its window has *lapsed*, and is sent again with a longer one.

A short window makes a slow attempt lapse, and a long one delays the answer after a fault. So it
follows the round trips. Times are monotonic, in seconds.

The formulas are:

    first window    2 × max(the time after which an answer is late, the slowest recent round trip)
                    + `transfer_s` of all requests in progress
                    + 2 ms for each new key beyond 8, up to 0.3 s, for a sudden load
    after a lapse   max(1 s, 4 × the duration of the lapsed attempt)

Requests above 64 kB or 64 keys have a slowest round trip of their own, and a window of 0.7 s until
one has been measured. Lapses and long windows also affect the call (call.py, attempts.py):

- Small puts that lapse one by one are resent together, or the busy members would read and write
  each alone.
- A default timeout starts again at a lapse, up to three times its length in all. A user's timeout
  does not, so if it is shorter than three windows, all of it is the window.
- A long window is a sign of load, and delays the answer anyway. So the call leaves a silent or
  overdue coordinator only after half of the window, unless the values exceed 64 kB and may be
  waiting for that coordinator's link.
- A put that lapses while a node still owes its reply has an unknown outcome, unless a later attempt
  succeeds. So it is resent until its timeout even if too few nodes are healthy. Without a window,
  its coordinator would have waited as long for that node.
- A window cannot replace the FLAG for a hedged put's first attempt, because a hedge that is minted
  in time is a duplicate too.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import exp2, inf
from typing import Any, NamedTuple

from dynamo_ray.core.lateness import (
    FACTOR,
    LATE_S_PER_BYTE,
    MAX_KEYS,
    MAX_LATE_S,
    ROUNDING_S,
)
from dynamo_ray.core.messages.messages import ClientPut
from dynamo_ray.core.messages.sizes import KEY_COST

HALF_LIFE_S = 0.5
GROWTH = 4  # of the window, after a lapse
LARGE_BYTES = MAX_KEYS * KEY_COST
LAPSE_COST = 3  # in windows: its own, and as long again for each of the resend's mint and copies
GATHER_SHARE = 0.1  # of the time left
FIRST_LARGE_S = 0.35  # a guess; a large batch leaves a hung coordinator only after 0.4 s anyway
# The node's clock, the client's clock and its timer may each round to milliseconds.
MARGIN_S = 3 * ROUNDING_S


def needs_window(message: Any) -> bool:
    return type(message) is ClientPut and None in message.contexts


@dataclass(slots=True)
class Peak:
    """The highest recent sample, `most`. Only further samples lower it, the last one `at`."""

    half_life_s: float
    most: float = 0.0
    at: float | None = None

    def on_sample(self, sample: float, now: float) -> None:
        halvings = inf if self.at is None else min(0.5, abs(now - self.at) / self.half_life_s)
        self.most, self.at = max(sample, self.most * exp2(-halvings)), now


@dataclass(slots=True)
class RoundTrips:
    """The peaks at one coordinator. Large requests are rarer, and small ones say little of them."""

    small: Peak = field(default_factory=lambda: Peak(HALF_LIFE_S))
    large: Peak = field(default_factory=lambda: Peak(10 * HALF_LIFE_S, FIRST_LARGE_S))

    def peak_for(self, size: int) -> Peak:
        return self.large if size > LARGE_BYTES else self.small

    def window_s(self, late_s: float, size: int) -> float:
        """Return the window of a request of `size` bytes, apart from the time for those bytes."""
        return FACTOR * max(late_s, self.peak_for(size).most)


def transfer_s(size: int) -> float:
    """Return the part of a window that is allowed for `size` bytes in progress."""
    return size * LATE_S_PER_BYTE


def after_lapse_s(took_s: float) -> float:
    """Return the least window after an attempt has lapsed, which has used `took_s` for nothing."""
    # A rising load would outgrow a small step, and each lapse is a further wait in its queues.
    return max(MAX_LATE_S, GROWTH * took_s)


def gather_s(took_s: float, left_s: float) -> float:
    """Return how long a put that has lapsed after `took_s` may wait for others that will lapse."""
    return max(0.0, min(took_s, GATHER_SHARE * left_s))


def within_s(window_s: float, left_s: float, is_final: bool) -> float:
    """Fit a window into the time left. If that `is_final`, and too short for a lapse, take all."""
    is_short = is_final and LAPSE_COST * window_s > left_s
    return min(inf if is_short else window_s, left_s + ROUNDING_S)


class _Window(NamedTuple):
    rows: Sequence[int]  # those without a context
    ends_at: float


class OpenWindows(dict[Any, _Window]):
    """The windows of one call's attempts that no reply has closed."""

    __slots__ = ()

    def open(self, attempt: Any) -> None:
        rows, contexts = attempt.rows, attempt.message.contexts
        if contexts.count(None) < len(contexts):
            rows = [row for row, context in zip(rows, contexts, strict=True) if context is None]
        self[attempt] = _Window(rows, attempt.mint_by + MARGIN_S)

    def held_rows(self, now: float) -> set[int]:
        """Return the rows that a node may still mint."""
        return {row for one in self.values() if now < one.ends_at for row in one.rows}

    @property
    def ends_at(self) -> float:
        return max(one.ends_at for one in self.values())
