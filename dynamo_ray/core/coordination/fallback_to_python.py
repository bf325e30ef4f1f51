"""The data that a coordinator's C fast path exchanges with Python, e.g. in a fallback."""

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
    slow: frozenset[bytes] = frozenset()  # the owners that it avoided; known after a fallback

    @property
    def is_write(self) -> bool:
        return self.kind in WRITES


class Allowance(NamedTuple):
    """The admission control limits of a coordinator's C fast path.

    A request is *small* if it has at most `small_weight` bytes per key and fits in its client's
    quota of `small_keys` keys, in flight or queued. Linearizable writes are never small.

    A request that exceeds a limit below falls back to Python. A small request from a remote client
    is queued in a backlog instead, if that has room.

    requests        the most requests in flight, over all clients
    weight          the most bytes in flight, not counting small requests or linearizable writes
    exact_weight    the most bytes in flight in linearizable writes
    all_small_keys  the most keys in flight in small requests; single-key requests are exempt
    backlog_keys    the most keys in the backlog
    reply_bytes     the largest answer; after a larger one, Python weighs the client's next reads
    lone_bytes      the same for a single key, if its client has no other in flight

    A put of one key may exceed `weight` if no other request counts against it.
    """

    weight: int
    requests: int
    reply_bytes: int
    small_keys: int = 0
    small_weight: int = 0
    all_small_keys: int = 0
    backlog_keys: int = 0
    exact_weight: int = 0
    lone_bytes: int = 0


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
    drop_s: float = 0.0  # for a mint, the time that its node was given to begin it


# By node, message kind and first key; the groups of a request have no key in common.
SentCalls = dict[tuple[bytes, int, bytes], SentCall]
