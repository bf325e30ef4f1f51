"""Random histories of one key whose puts are minted twice, run on three real replicas.

Mints, answers, copies and comparisons happen in random order, and some are lost. In the end all
copies are equal, and a put is missing only if a later put replaced it. At no moment does a node
hide a live value, and in the end none shows a replaced one.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import product
from random import Random

import pytest

from dynamo_ray.core.coordination.minted_keys import MintedKeys
from dynamo_ray.core.messages.messages import Merge, Mint, Minted
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.duplicate_puts import hidden_puts, shown_puts
from dynamo_ray.core.versions.merge import merge_all
from dynamo_ray.core.versions.mint import stored_put_id
from dynamo_ray.core.versions.tickets import ISSUER_BYTES
from dynamo_ray.core.versions.version import EMPTY_CLOCK, State, decode, put_ids_of
from tests.core.histories import incarnation, node_id, read_of

NOW_MS, KEY = 1_800_000_000_000, b"k"
HISTORIES, STEPS = range(500, 900), 150


@dataclass(eq=False)
class Put:
    """A put, with each dot under which it was minted and the clock of that mint."""

    mint: Mint
    context: Clock | None = None
    dots: dict[Dot, Clock] = field(default_factory=dict)
    overtakers: set[bytes] = field(default_factory=set)  # the ids of the higher rivals that it met

    @property
    def id(self) -> bytes:
        """The put id as it is stored in this put's versions."""
        row = self.mint
        return stored_put_id(row.put_ids[0], row.values[0], row.contexts[0], 0)

    def had_seen(self, other: Put) -> bool:
        """Return whether this put replaced a version of `other`, or has overtaken it."""
        if self.id in other.overtakers:
            return True
        return any(clock.covers(dot) for clock in self.dots.values() for dot in other.dots)


class World:
    """Three owners of one key, and the puts of one random history."""

    def __init__(self, seed: int, context_share: float = 0.5) -> None:
        self.seed, self.context_share = seed, context_share
        self.states: set[bytes] = set()
        self.rng = Random(seed)
        self.now_ms = NOW_MS
        settings = Settings(partitions=1)
        self.nodes = [Replica(node_id(name), settings, [{}], frozenset([0])) for name in "abc"]
        for number, node in enumerate(self.nodes):
            node.on_incarnation(incarnation(number + 1))
        self.puts: list[Put] = []
        self.lost = self.rng.choice((0.0, 0.2, 0.4))
        # Pending messages per connection. Each connection delivers in order.
        self.lines: dict[object, list[Callable[[], None]]] = defaultdict(list)

    def play(self) -> State:
        """Run the history, compare the copies until they are equal, and return the final state."""
        puts = self.rng.randint(2, 5)
        for _ in range(STEPS):
            self.now_ms += self.rng.choice((1, 5, 50))
            ready = [line for line in self.lines.values() if line]
            if len(self.puts) < puts and (not ready or self.rng.random() < 0.25):
                self.begin_put()
            elif self.rng.random() < 0.1:
                self.compare(*self.rng.sample(self.nodes, 2))
            elif ready:
                self.rng.choice(ready).pop(0)()
            self.states.update(state for node in self.nodes for state in node.maps[0].values())
        for _ in range(4):
            for node in self.nodes:
                for other in self.nodes:
                    self.compare(node, other)
        (left,) = {node.maps[0].get(KEY) for node in self.nodes}
        return decode(left) if left else State()

    def begin_put(self) -> None:
        """Start a random put or delete, with or without a ticket, to be minted once or twice."""
        number = len(self.puts)
        reader = self.rng.choice(self.nodes)
        held = reader.maps[0].get(KEY)
        context = read_of(held)
        value = None if self.rng.random() < 0.2 else b"%d" % number
        id_ = self.now_ms.to_bytes(6, "big") + b"%010d" % number
        if self.rng.random() >= self.context_share:
            id_ += reader.dots.next_tickets(1)
        put = Put(Mint([KEY], [0], [value], [context], [id_], [0]))
        put.context = decode(context).clock
        self.puts.append(put)
        is_twice = self.rng.random() < 0.6
        first, second = self.rng.sample(self.nodes, 2)
        keys = MintedKeys(put.mint)
        self.lines[put, 1].append(lambda: self.mint(put, first, keys, is_twice))
        if is_twice:
            again = replace(put.mint, again=True)
            other = keys if self.rng.random() < 0.6 else MintedKeys(again)
            self.lines[put, 2].append(lambda: self.mint(put, second, other, True, again))

    def mint(
        self,
        put: Put,
        node: Replica,
        keys: MintedKeys,
        maybe_applied: bool,
        mint: Mint | None = None,
    ) -> None:
        """Deliver a mint to a node and queue its answer, unless the answer is randomly lost."""
        known = node.recognised
        (*_, reply) = node.on_mint("co", mint or put.mint, self.now_ms)
        node.on_persisted(node.queue.last)
        if reply.message.clocks[0] == EMPTY_CLOCK:
            ids = put_ids_of(reply.message.states[0])
            put.overtakers |= {x for x in ids if x > put.id and x.startswith(put.id[:ISSUER_BYTES])}
        elif node.recognised == known:
            delta = decode(reply.message.states[0])
            put.dots |= {one.dot: delta.clock for one in delta.versions if one.put_id == put.id}
        if self.rng.random() >= self.lost:
            self.lines[keys, node].append(
                lambda: self.answer(keys, node, reply.message, maybe_applied)
            )

    def answer(
        self, keys: MintedKeys, minter: Replica, minted: Minted, maybe_applied: bool
    ) -> None:
        """Handle a mint's answer as a coordinator would, by sending copies to the owners."""
        if not hasattr(keys, "is_told"):
            keys.is_told = True
            lacks = keys.on_minted(minted, maybe_applied)
            to = [node for node in self.nodes if lacks or node is not minter]
            copy = keys.merge_for(None).states[0]
        else:  # a repair spreads both versions
            first = keys.merge_for(None).states[0]
            copy = merge_all([first, minted.states[0]])
            to = self.nodes if copy != first else []
        for node in to:
            if self.rng.random() >= self.lost:
                self.lines["copies", keys, node].append(lambda n=node, c=copy: merge(n, c))

    def compare(self, node: Replica, other: Replica) -> None:
        """Merge the state that `other` holds into `node`."""
        if KEY in other.maps[0]:
            merge(node, other.maps[0][KEY])


def merge(node: Replica, state: bytes) -> None:
    node.on_merge("co", Merge([KEY], [0], [state]))
    node.on_persisted(node.queue.last)


def survives(put: Put, puts: list[Put], left: set[bytes]) -> bool:
    """Return whether `left` has the put, or a put that replaced it directly or indirectly."""
    seen, todo = set(), [put]
    while todo:
        one = todo.pop()
        if one.id in left:
            return True
        if one not in seen:
            seen.add(one)
            todo += [other for other in puts if other is not one and other.had_seen(one)]
    return False


def visible(state: State) -> set[bytes]:
    return {one.put_id for one in state.versions} - hidden_puts(state)


def check(world: World) -> State:
    """Play a history, assert that its results are right, and return its last state."""
    last = world.play()
    puts = [put for put in world.puts if put.dots]
    for state in (*map(decode, world.states), last):
        for put in puts:
            if state is last or any(map(state.clock.covers, put.dots)):
                assert survives(put, puts, visible(state)), f"{world.seed} hides a live value"
    # A delete with the empty context replaces the minter's tombstones, so two can close a circle.
    doubtful = shown_puts(last.clock)
    sweeping = {put.id for put in puts if put.mint.values == [None] and not put.context.vector}
    assert doubtful <= sweeping, f"{world.seed} doubts a put"
    standing = [put for put in puts if put.id in visible(last) - doubtful]
    for put, later in product(standing, repeat=2):
        is_replaced = later.context and any(map(later.context.covers, put.dots))
        assert not is_replaced, f"{world.seed} shows a replaced value"
    return last


@pytest.mark.extended
@pytest.mark.parametrize("context_share", [0, 0.5, 1])
def test_puts_applied_at_two_nodes_lose_no_write_and_revive_no_overwritten_value(context_share):
    states = [check(World(seed, context_share)) for seed in HISTORIES]
    assert sum(bool(hidden_puts(one)) for one in states) > len(HISTORIES) / 50
