"""The data that a coordinator's C fast path exchanges with Python, e.g. to hand over requests."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import NamedTuple

from dynamo_ray.core.messages.exact import Operate
from dynamo_ray.core.messages.messages import ClientPut
from dynamo_ray.core.messages.unions import ClientReply, ClientRequest, NodeReply
from dynamo_ray.core.values import value

WRITES = frozenset({ClientPut.KIND, Operate.KIND})


@value
class FastPathRequest:
    """A client's request that C code has started. `message` is None until Python decodes it.

    `kind` is the kind of the message, except that it is `Operate.KIND` for writes of exact keys.
    """

    to: Callable[[ClientReply], object]
    message: ClientRequest | None
    kind: int
    client: Hashable
    deadline: float
    began: float
    wall_ms: int
    weight: int = 0

    @property
    def is_write(self) -> bool:
        return self.kind in WRITES


class Allowance(NamedTuple):
    """The limits within which a coordinator's fast path in C may serve requests without Python.

    `weight` and `requests` limit the bytes and the number of all clients' unanswered requests.

    *Small* requests do not count against `weight`. A request is small if it has at most
    `small_weight` bytes per key, and its client's small requests total at most `small_keys` keys. A
    small request with several keys starts only while all clients' small requests total fewer than
    `all_small_keys` keys. Small requests that cannot start wait in a queue of `backlog_keys` keys.

    Writes of exact keys are never small, and count against `exact_weight` instead of `weight`.
    """

    weight: int
    requests: int
    reply_bytes: int
    small_keys: int = 0
    small_weight: int = 0
    all_small_keys: int = 0
    backlog_keys: int = 0
    exact_weight: int = 0


class InlineTotals(NamedTuple):
    """The counts and latencies of the requests of one kind that C code has served by itself."""

    requests: int
    keys: int
    quickest_s: float
    total_s: float


class SentCall(NamedTuple):
    call: int
    at: float
    reply: NodeReply | None


# By node, message kind and first key; the groups of a request have no key in common.
SentCalls = dict[tuple[bytes, int, bytes], SentCall]
