"""The data that a coordinator's C fast path exchanges with Python, e.g. in a fallback."""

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

    `kind` is the message's type code; all linearizable writes use `Operate.KIND`.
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
    """The admission control limits of a coordinator's C fast path.

    weight          the most bytes in all clients' unanswered requests; small requests are exempt
    exact_weight    the separate byte limit of linearizable writes, which never count as small
    requests        the most unanswered requests of all clients
    small_weight    a request counts as small up to this many bytes per key
    small_keys      the most keys in one client's small requests
    all_small_keys  the same for all clients together; only multi-key requests wait at this limit
    backlog_keys    the most keys in the queue of waiting small requests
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
