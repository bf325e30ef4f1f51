"""Validates a client's put or get request, groups its keys by owners, and builds the reply."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple, cast

from dynamo_ray.core.coordination.clock_read import ClockRead
from dynamo_ray.core.coordination.concurrency_limit import KEY_COST
from dynamo_ray.core.coordination.get import Get
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.routing import Route, minters, routes
from dynamo_ray.core.coordination.row_results import RowResults
from dynamo_ray.core.membership.ring import Ring, partitions_of
from dynamo_ray.core.messages.effects import GetOutcome, PutOutcome
from dynamo_ray.core.messages.messages import (
    ClientGet,
    ClientPut,
    Code,
    Failure,
    Fetch,
    GetDone,
    Mint,
    PutDone,
    Refused,
    degraded_of,
)
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.context import ContextKeys
from dynamo_ray.core.versions.digests import DIGEST_ABOVE
from dynamo_ray.core.versions.duplicate_puts import visible_state
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import (
    CLOCK_HEAD,
    EMPTY_CLOCK,
    NEVER,
    SIMPLE_EVENT,
    SIMPLE_EXPIRY,
    SIMPLE_HEAD,
    clock_of,
)

# Failures of a mint that may not occur at another node.
RETRIED_ELSEWHERE = frozenset({Code.NO_MEMORY, Code.UNAVAILABLE, Code.OVERLOADED})


@dataclass(frozen=True)
class RoutingContext:
    ring: Ring
    settings: Settings
    contexts: ContextKeys
    suspected: frozenset[bytes] = frozenset()
    digest_above: int = DIGEST_ABOVE  # as in Fetch
    ranks: Mapping[bytes, int] = field(default_factory=dict)  # see nearness.py
    full: frozenset[bytes] = frozenset()  # as in Route

    @cached_property
    def routes(self) -> tuple[Route, ...]:
        return routes(self.ring, self.suspected, self.full)

    def nearest_owner(self, route: Route, slow: frozenset[bytes]) -> bytes:
        """Return the healthy owner at which to read large values, or b"" if there is none."""
        owners = route.healthy_owners
        return min(owners, key=lambda node: (node in slow, self.ranks.get(node, 0)), default=b"")


class Group(NamedTuple):
    """The keys of a request that have the same owners, and the Put or Get that handles them.

    `rows` are the indexes of the keys in the request, and `weight` is their estimated work.
    """

    rows: list[int]
    state_machine: Put | Get
    owners: tuple[bytes, ...]
    epoch: bytes
    weight: int


class PutRequest(RowResults):
    def __init__(
        self,
        message: ClientPut,
        routing: RoutingContext,
        slow: frozenset[bytes] = frozenset(),
    ) -> None:
        super().__init__(message, routing.settings.limits)
        options = message.options
        self._message = message
        self._routing = routing
        self._contexts: list[bytes | None] = [None] * len(message.keys)
        self._ages_ms: list[int] = []
        self._degraded: list[int] = []
        self._w = options.quorum or routing.settings.w
        _check_quorum(self, self._w, routing.settings.n)
        self._clocks = self._open_contexts(message)
        self.groups = self._groups(sorted(self.left), routing, slow)

    def split_again(
        self, group: Group, routing: RoutingContext, slow: frozenset[bytes]
    ) -> list[Group]:
        """Regroup a batch of puts by the keys' current owners, after a ring change.

        `slow` holds the nodes that have been slow to write, which the new groups try last.
        """
        assert isinstance(group.state_machine, Put)
        return self._groups(group.rows, routing, slow, group.state_machine.maybe_applied)

    def restart(self, group: Group, routing: RoutingContext, minter: bytes) -> list[Group]:
        """Return batches that retry `group` at the current owners, and ask `minter` first."""
        others = frozenset(one.node for one in routing.ring.members) - {minter}
        return self._groups(group.rows, routing, others, maybe_applied=True)

    def retry_elsewhere(
        self, group: Group, outcome: PutOutcome, routing: RoutingContext, last: frozenset[bytes]
    ) -> list[Group]:
        """Return new batches that retry the puts that a node refused in the batch `group`.

        The nodes in `last` are tried last. The other puts' results become final.

        Does nothing and returns [] if no put was refused, or if all were. The caller then reports
        `outcome` as it is. Each retry is thus smaller than the last, which prevents endless loops.
        """
        refused = {f.index for f in outcome.failures if f.code in RETRIED_ELSEWHERE}
        if not 0 < len(refused) < len(group.rows):
            return []
        groups = self._groups([group.rows[at] for at in sorted(refused)], routing, last)
        final = [at for at in range(len(group.rows)) if at not in refused]
        index = {at: i for i, at in enumerate(final)}
        final_outcome = PutOutcome(
            [outcome.contexts[at] for at in final],
            tuple(f._replace(index=index[f.index]) for f in outcome.failures if f.index in index),
            outcome.ages_ms and [outcome.ages_ms[at] for at in final],
            outcome.degraded,
        )
        self.on_outcome(group._replace(rows=[group.rows[at] for at in final]), final_outcome)
        return groups

    def reply(self, wall_ms: int = 0) -> PutDone | Refused:
        optional = tuple(self._ages_ms), tuple(sorted(self._degraded))
        if not self._failures:
            return PutDone(self._contexts, (), *optional)
        failures = tuple(sorted(self._failures))
        return _busy(self._message, failures) or PutDone(self._contexts, failures, *optional)

    def on_outcome(self, group: Group, outcome: PutOutcome) -> None:
        rows, clocks = group.rows, outcome.contexts
        self.left.difference_update(rows)
        if any(outcome.ages_ms):
            self._ages_ms = self._ages_ms or [0] * len(self._contexts)
            for row, age_ms in zip(rows, outcome.ages_ms, strict=True):
                self._ages_ms[row] = age_ms
        if outcome.failures:
            self._failures += [f._replace(index=rows[f.index]) for f in outcome.failures]
            rows = [row for row, clock in zip(rows, clocks, strict=True) if clock is not None]
            clocks = [clock for clock in clocks if clock is not None]
        self._degraded += rows if outcome.degraded else ()
        keys, contexts = self._message.keys, self._contexts
        known = cast("Sequence[bytes]", clocks)
        tokens = self._routing.contexts.tokens([keys[row] for row in rows], known)
        for row, token in zip(rows, tokens, strict=True):
            contexts[row] = token

    def _groups(
        self,
        rows: Sequence[int],
        routing: RoutingContext,
        slow: frozenset[bytes],
        maybe_applied: bool = False,
    ) -> list[Group]:
        w, strict = self._w, self._message.options.strict
        groups = []
        for some_rows, partitions, route in _split_by_route(self._message.keys, rows, routing):
            mint = self._mint(some_rows, partitions)
            put = Put(mint, route, w, strict, slow, maybe_applied)
            weight = KEY_COST * len(some_rows) + sum(map(len, filter(None, mint.values)))
            epoch = routing.ring.epoch_of(partitions[0])
            groups.append(Group(some_rows, put, route.owners, epoch, weight))
        return groups

    def _open_contexts(self, message: ClientPut) -> list[bytes]:
        clocks, verify = [CONCURRENT] * len(message.contexts), self._routing.contexts.open
        for row in sorted(self.left):
            if not (token := message.contexts[row]):
                continue
            if (clock := verify(message.keys[row], token)) is None:
                self.fail(row, Failure(row, Code.INVALID_CONTEXT, 0, 0))
            else:
                clocks[row] = clock
        return clocks

    def _mint(self, rows: list[int], partitions: list[int]) -> Mint:
        message = self._message
        columns: Sequence[Sequence[Any]]
        columns = message.keys, message.values, self._clocks, message.put_ids, message.ttls_ms
        if len(rows) < len(message.keys):
            columns = [[column[row] for row in rows] for column in columns]
        keys, values, clocks, put_ids, ttls_ms = columns
        mint = Mint(keys, partitions, values, clocks, put_ids, ttls_ms, b"", message.options.again)
        above = self._routing.digest_above
        has_large = above < max(map(len, filter(None, values)), default=0)
        return replace(mint, digest_above=above) if has_large else mint


class GetRequest(RowResults):
    """Collects the results of a client's get request. The reply omits expired values."""

    def __init__(
        self, message: ClientGet, routing: RoutingContext, slow: frozenset[bytes] = frozenset()
    ) -> None:
        super().__init__(message, routing.settings.limits)
        self._message = message
        self._routing = routing
        self._states: list[bytes | None] = [None] * len(message.keys)
        self._degraded: set[int] = set()
        quorum = message.options.quorum or self._usual_quorum
        _check_quorum(self, quorum, routing.settings.n)
        self.groups = []
        for rows, partitions, route in _split_by_route(message.keys, sorted(self.left), routing):
            is_whole = len(rows) == len(message.keys)
            keys = message.keys if is_whole else [message.keys[row] for row in rows]
            get = self._get(Fetch(keys, partitions, routing.digest_above), route, quorum, slow)
            epoch = routing.ring.epoch_of(partitions[0])
            self.groups.append(Group(rows, get, route.owners, epoch, KEY_COST * len(rows)))

    @property
    def _usual_quorum(self) -> int:
        return self._routing.settings.r

    def _get(self, fetch: Fetch, route: Route, quorum: int, slow: frozenset[bytes]) -> Get:
        nearest = self._routing.nearest_owner(route, slow)
        return Get(fetch, route, quorum, self._message.options.strict, nearest)

    def reply(self, wall_ms: int) -> GetDone | Refused:
        if self._failures and (refused := _busy(self._message, self._failures)):
            return refused
        failures = tuple(sorted(self._failures)) if self._failures else ()
        degraded: bool | list[int] = False
        if self._degraded:
            rows = self._degraded - {failure.index for failure in failures}
            degraded = degraded_of([row in rows for row in range(len(self._states))])
        return GetDone(*self._columns(wall_ms), degraded, failures)

    def _columns(self, wall_ms: int) -> tuple[Sequence[bytes | None], Sequence[bytes]]:
        # The common case is inlined in both lists, to save a function call per key.
        states = [
            state
            if state is None or (state.startswith(SIMPLE_HEAD) and state[SIMPLE_EXPIRY] == NEVER)
            else visible_state(state, wall_ms)
            for state in self._states
        ]
        clocks = [
            EMPTY_CLOCK
            if state is None
            else CLOCK_HEAD + state[SIMPLE_EVENT]
            if state.startswith(SIMPLE_HEAD)
            else clock_of(state)
            for state in states
        ]
        return states, self._routing.contexts.macs(self._message.keys, clocks)

    def on_outcome(self, group: Group, outcome: GetOutcome) -> None:
        self.left.difference_update(group.rows)
        if len(group.rows) == len(self._states):
            self._states = list(outcome.states)
        else:
            for row, state in zip(group.rows, outcome.states, strict=True):
                self._states[row] = state
        if outcome.degraded:
            self._degraded.update(group.rows)
        if outcome.failures:
            self._failures += [f._replace(index=group.rows[f.index]) for f in outcome.failures]


class ClocksRequest(GetRequest):
    """Collects the contexts and tickets that a client reads for its puts without a context."""

    def __init__(
        self, message: ClientGet, routing: RoutingContext, slow: frozenset[bytes] = frozenset()
    ) -> None:
        super().__init__(message, routing, slow)
        self._tickets: list[bytes | None] = [None] * len(message.keys)

    @property
    def _usual_quorum(self) -> int:
        return self._routing.settings.w

    def _get(self, fetch: Fetch, route: Route, quorum: int, slow: frozenset[bytes]) -> Get:
        strict, of_clocks = (
            self._message.options.strict,
            Fetch(fetch.keys, fetch.partitions, 0, True),
        )
        return ClockRead(of_clocks, route, quorum, strict, next(minters(route, strict, slow), b""))

    def _columns(self, wall_ms: int) -> tuple[Sequence[bytes | None], Sequence[bytes]]:
        clocks = [clock or EMPTY_CLOCK for clock in self._states]
        return self._tickets, self._routing.contexts.tokens(self._message.keys, clocks)

    def on_outcome(self, group: Group, outcome: GetOutcome) -> None:
        super().on_outcome(group, outcome)
        for row, ticket in zip(group.rows, outcome.tickets, strict=False):
            self._tickets[row] = ticket


def _check_quorum(results: RowResults, needed: int, n: int) -> None:
    for row in list(results.left) if needed > n else ():
        results.fail(row, Failure(row, Code.BAD_REQUEST, needed, n))


def _busy(message: ClientPut | ClientGet, failures: Sequence[Failure]) -> Refused | None:
    if len(failures) < len(message.keys) or any(f.code != Code.OVERLOADED for f in failures):
        return None
    return Refused(Code.OVERLOADED, failures[0].text)


def _split_by_route(
    keys: Sequence[bytes], rows: Sequence[int], routing: RoutingContext
) -> Iterator[tuple[list[int], list[int], Route]]:
    ring, routes = routing.ring, routing.routes
    if len(rows) < len(keys):
        keys = [keys[row] for row in rows]
    found = partitions_of(keys, ring.partitions)
    if len(found) == 1:  # nearly every request
        yield list(rows), found, routes[ring.route_key(found[0])]
        return
    by_route: dict[int, tuple[list[int], list[int]]] = {}
    for row, partition, key in zip(rows, found, ring.route_keys_of(found), strict=True):
        group = by_route.get(key)
        if group is None:
            group = by_route[key] = ([], [])
        group[0].append(row)
        group[1].append(partition)
    for key, (some_rows, partitions) in by_route.items():
        yield some_rows, partitions, routes[key]
