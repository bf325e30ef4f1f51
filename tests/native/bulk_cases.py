"""Random cases for the rules of bulk rounds, and the comparison of the C rules with Python's.

Values come from small sets, so that both sides of a comparison are often equal or adjacent.
"""

import random
import struct
from collections import OrderedDict
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from types import SimpleNamespace
from typing import Any, NamedTuple

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import NO_NODE_ID, encode_register, make_ballot
from dynamo_ray.core.exact.bulk_rules import BULK_KINDS, MAX_BULK_IDS, BulkRules, ProposerState
from dynamo_ray.core.exact.content import (
    ENTRY,
    HEAD,
    ID_RETENTION_MS,
    MAX_AHEAD_MS,
    NO_ID,
    NO_SUM,
    TIME,
    Content,
    lifetime_end_ms,
)
from dynamo_ray.core.exact.metadata import PartitionMeta, Watermark
from dynamo_ray.core.exact.registers import KeyRef, Registers
from dynamo_ray.core.exact.version_floors import TIMED_VERSIONS
from dynamo_ray.core.messages.exact import (
    IF_INTEGER,
    IF_PRESENT,
    MAX_SUM,
    Kind,
    Operate,
    if_absent_since,
)
from dynamo_ray.core.messages.paxos import ALL_ACCEPTED, Accept
from dynamo_ray.core.versions.expiry import KEEP_TTL, TTL_MAX_MS
from dynamo_ray.native.bulk_rules import CompiledBulkRules

NODE, NOW_MS, PARTITIONS = b"node0001", 5000, range(2)
OLDER_IDS, IDS, NEWER_IDS = (bytes(35) + bytes([last]) for last in range(3))
KEYS = [b"key %d" % row for row in range(4)]
CLIENTS = b"aaaaa", b"aaaab", b"baaaa"
NUMBERS = [0, 1, 9, 10**17, 10**18, MAX_SUM, MAX_SUM + 1, 10**19 - 1]
VALUES = [
    *(b"%d" % (sign * number) for number in NUMBERS for sign in (1, -1)),
    *(b"", b"-", b"-0", b"07", b"+1", b"1/", b"1:", b"0" * 20, b"\xff" * 300),
]
JUNK = None, -1, 2, 1 << 63, 1 << 64, 0.5, "text", b"", b"\0", bytes(17), (), [b""], {}
ERRORS = struct.error, TypeError, ValueError, LookupError, AttributeError


class Result(NamedTuple):
    answer: Any  # the return value, or the type of the exception
    state: tuple[Any, ...]


@dataclass
class Case:
    """The state of a node, and a message on which it must propose or vote."""

    state: ProposerState
    message: Any = None
    rows: list[int] = field(default_factory=list)
    maps: list[dict[bytes, bytes]] = field(default_factory=lambda: [{} for _ in PARTITIONS])
    metadata: dict[int, PartitionMeta] = field(default_factory=dict)
    least_promised: dict[int, bytes] = field(default_factory=dict)
    voting: dict[int, bytes] = field(default_factory=dict)
    closed: frozenset[int] = frozenset()
    pending: dict[bytes | int, int] = field(default_factory=dict)
    timers: dict[KeyRef, tuple[bytes, int, bool]] = field(default_factory=dict)
    is_damaged: bool = False

    def node(self, rules: BulkRules | None = None) -> tuple[Acceptor, ProposerState]:
        """Return a fresh copy of the node's state, with the type of timers that `rules` need."""
        acceptor = Acceptor(NODE, Registers([dict(one) for one in self.maps]), 3)
        acceptor.registers.pending.update(self.pending)
        acceptor.metadata.update(self.metadata)
        acceptor.least_promised.update(self.least_promised)
        acceptor.voting.update(self.voting)
        if isinstance(rules, CompiledBulkRules):
            acceptor.timers = rules._compiled.Timers()
        for place, start in self.timers.items():
            acceptor.timers.start_ttl(place, start)
        acceptor.closed = self.closed
        return acceptor, self.state._replace(prepared=OrderedDict(self.state.prepared))

    def call(self, rules: BulkRules, acceptor: Acceptor, state: ProposerState) -> Any:
        if isinstance(self.message, Accept):
            return rules.vote(acceptor, self.message, state.now_ms)
        return rules.propose(acceptor, self.message, self.rows, state)

    def run(self, rules: BulkRules) -> Result:
        node = self.node(rules)
        try:
            return Result(self.call(rules, *node), snapshot(*node))
        except ERRORS as error:
            if not self.is_damaged:
                raise
            return Result(type(error), snapshot(*node))

    @cached_property
    def expected(self) -> Result:
        return self.run(BulkRules())

    @property
    def is_all_accepted(self) -> bool:
        """True if Python accepts all keys, and learns no new acceptor ids."""
        (_, keys, _, _), reply = self.expected.answer
        return reply == ALL_ACCEPTED and len(keys) == len(self.message.keys)


def snapshot(acceptor: Acceptor, state: ProposerState) -> tuple[Any, ...]:
    """Return everything that the rules may change."""
    registers, prepared = acceptor.registers, list(state.prepared.items())
    timers = [
        acceptor.timers.ttl_start((partition, key)) for partition in PARTITIONS for key in KEYS
    ]
    return registers.maps, list(registers.changed.items()), acceptor.metadata, timers, prepared


def difference(library: Any, case: Case) -> tuple[Any, Any] | None:
    """Return what the C rules in `library` did and what they should have done, if these differ."""
    votes = []

    def accept_all(*args: Any) -> Any:
        votes.append(library.accept_all(*args))
        return votes[0]

    spy: Any = SimpleNamespace(
        propose=library.propose, accept_all=accept_all, Timers=library.Timers
    )
    result = case.run(CompiledBulkRules(spy))
    if case.is_damaged:
        if result == ([], snapshot(*case.node())):  # the write is left to a round of its own
            return None
    elif votes == [None] and case.is_all_accepted:
        return "left the vote to Python", case.expected
    return None if result == case.expected else (result, case.expected)


class Generator(random.Random):
    """Generates one case and its parts from a seed."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.wall_ms = self.mostly(1_800_000_000_000, 3)

    def one_of(self, *choices: Any) -> Any:
        return self.choice(choices)

    def mostly(self, usual: Any, *rare: Any) -> Any:
        return usual if self.random() < 0.94 else self.choice(rare)

    def near(self, *numbers: int) -> int:
        return max(0, self.choice(numbers) + self.randint(-1, 1))

    def ballot(self, *counters: int) -> bytes:
        return make_ballot(self.mostly(IDS, OLDER_IDS, NEWER_IDS), self.choice(counters), NODE)

    def cutoff(self) -> Any:
        return self.one_of(b"", make_ballot(IDS, self.near(2), NO_NODE_ID))

    def id(self, *offsets_ms: int) -> bytes:
        began_ms = self.near(self.wall_ms + self.choice(offsets_ms))
        return TIME.pack(began_ms) + self.choice(CLIENTS) + bytes([0, 0, self.randrange(2)])

    def content(self) -> Content:
        count = self.mostly(self.randrange(4), 9, MAX_BULK_IDS - 1, MAX_BULK_IDS)
        offsets_ms = 0 if count < 9 else -5, -5, -ID_RETENTION_MS
        offsets_ms = self.mostly(offsets_ms, [2 * ID_RETENTION_MS])
        done = b"".join(
            ENTRY.pack(self.id(*offsets_ms), self.one_of(0, 1, 10**5, 2**32 - 1), 0, 1, NO_SUM)
            for _ in range(count)
        )
        version = self.near(self.mostly(5, 1 << 62))
        forgotten = self.one_of(NO_ID, self.id(self.mostly(-ID_RETENTION_MS, 0)))
        value = self.mostly(self.choice(VALUES), b"") if self.random() < 0.75 else None
        ttl_ms = self.one_of(0, 0, 0, 1, 99, 1000, TTL_MAX_MS)
        if value is None:
            ttl_ms = self.one_of(0, 0, 0, 99)
        since, has_no_margin = (self.id(-9), self.one_of(False, True)) if ttl_ms else (NO_ID, False)
        return Content(value, version, ttl_ms, since, forgotten, done, has_no_margin)

    def write(self, held: Content) -> tuple[Any, ...]:
        """Return the kind, value, condition, TTL and id of an operation on `held`."""
        kind = self.mostly(
            self.one_of(
                Kind.ADD, Kind.ADD, *[Kind.GET] * 4 * bool(held.ttl_ms), *sorted(BULK_KINDS)
            ),
            *Kind,
            99,
        )
        version = self.near(held.version)
        condition = self.one_of(0, version, IF_PRESENT, IF_INTEGER, if_absent_since(version))
        ahead, old = self.id(MAX_AHEAD_MS), self.id(-2 * ID_RETENTION_MS)
        return (
            int(kind),
            self.mostly(self.choice(VALUES), None, held.value),
            self.one_of(None, self.mostly(condition, MAX_SUM, NO_SUM)),
            self.one_of(0, 0, 1, 1000, KEEP_TTL),
            self.mostly(
                b"" if kind == Kind.GET else self.id(0),
                held.forgotten,
                held.done[:16] or NO_ID,
                ahead,
                old,
            ),
        )

    def proposal(self, held: Content) -> tuple[Any, ...]:
        """Return the ballot, content and base of a key in an Accept."""
        new = self.content()
        new = self.one_of(new, new._replace(since=held.since, forgotten=held.forgotten))
        base = self.one_of(None, self.cutoff(), self.ballot(1, 2, 3))
        return self.ballot(self.mostly(5, 3, 4, 6, 7)), new.to_bytes(), base

    def add_partition(self, case: Case, partition: int) -> None:
        promised = self.mostly(b"", self.ballot(4, 5, 6))
        watermark = Watermark(
            promised,
            self.one_of(NO_ID, self.id(-9, 0)),
            self.one_of(0, 0, 5, 5, TIMED_VERSIONS + 5),
        )
        reserved = self.ballot(self.mostly(9, 4, 5))
        case.metadata[partition] = PartitionMeta(IDS, b"", watermark, reserved, self.cutoff())
        case.least_promised[partition] = self.mostly(b"", self.ballot(4, 5, 6))
        case.voting |= self.mostly({partition: IDS}, {})
        case.closed |= self.mostly(set(), {partition})
        case.pending |= self.mostly({}, {partition: 1})

    def add_key(self, case: Case, place: KeyRef) -> Content:
        """Give a key a random state at the node, and return its content."""
        partition, key = place
        promised, accepted = self.ballot(self.mostly(4, 5, 6)), self.ballot(2)
        if self.random() < 0.75:
            held = self.content()
            case.maps[partition][key] = encode_register(promised, accepted, held.to_bytes())
        else:
            held, accepted = case.metadata[partition].watermark.content, b""
            case.maps[partition] |= self.one_of({}, {key: encode_register(promised, b"", b"")})
        if self.mostly(held.ttl_ms, not held.ttl_ms):
            age_ms = self.near(1, held.ttl_ms, lifetime_end_ms(held.ttl_ms, False))
            timer = self.mostly(held.since, self.id(-9)), NOW_MS - self.mostly(age_ms, -1)
            case.timers[place] = *timer, self.mostly(False, True)
        if self.random() < 0.6:
            case.state.prepared[place] = self.ballot(4), self.mostly(accepted, self.ballot(1, 3))
        case.pending |= self.mostly({}, {key: 1})
        return held

    def case(self, count: int) -> Case:
        """Return a case whose message has `count` keys."""
        keys = KEYS[:count]
        partitions = self.choices(PARTITIONS, k=count)
        places = list(zip(partitions, keys, strict=True))
        in_rounds, in_bulk = (self.mostly(set(), {places[0]}) for _ in range(2))
        tails = self.mostly(make_ballot(b"", 5, NODE), b""), make_ballot(b"", 6, NODE)
        max_bytes = self.one_of(1 << 20, 1 << 20, self.near(HEAD.size + ENTRY.size))
        wall_ms = self.mostly(self.wall_ms, 0)
        date = b"\x80 any date" * (len(places) % 2)
        case = Case(ProposerState({}, in_rounds, in_bulk, *tails, NOW_MS, wall_ms, max_bytes, date))
        for partition in PARTITIONS:
            self.add_partition(case, partition)
        held = [self.add_key(case, place) for place in places]
        is_vote, sequence = self.random() < 0.35, self.one_of(list, tuple)
        rows = map(self.proposal if is_vote else self.write, held)
        columns = map(sequence, (keys, partitions, *zip(*rows, strict=True)))
        if is_vote:
            case.message = Accept(case.state.following, *columns)
        else:
            settled_ms = self.one_of(0, self.near(self.wall_ms))
            case.message = replace(Operate(*columns), settled_ms=settled_ms)
            case.rows = [row for row in range(count) if self.mostly(True, False)]
        return case

    def damaged_bytes(self, data: bytes) -> Any:
        at = self.one_of(0, self.randrange(len(data) + 1))
        changed = data[:at] + bytes([self.one_of(0, 2, 5, 255)]) + data[at + 1 :]
        return self.one_of(data[:at], data[:-1], data + b"\0", changed, changed)

    def damaged(self, value: Any) -> Any:
        if isinstance(value, list | tuple) and self.random() < 0.85:
            return self.mostly([self.damaged(value[0])], [], value * 2)
        if isinstance(value, bytes) and self.random() < 0.7:
            return self.damaged_bytes(value)
        return self.choice(JUNK)

    def damaged_case(self) -> Case:
        """Return a case of one key, with a damaged register, content or message field."""
        case = self.case(1)
        message, case.is_damaged = case.message, True
        if self.random() < 0.7:
            name = self.choice([one for one in message.__match_args__ if one != "again"])
            case.message = replace(message, **{name: self.damaged(getattr(message, name))})
            return case
        ballots, held = (self.ballot(4), self.ballot(2)), self.content()
        case.maps[message.partitions[0]][message.keys[0]] = self.one_of(
            self.damaged_bytes(encode_register(*ballots, held.to_bytes())),
            encode_register(*ballots, self.damaged_bytes(held.to_bytes())),
            encode_register(*ballots, held._replace(version=2**64 - 1).to_bytes()),
        )
        return case


@cache
def case_of(seed: int) -> Case:
    """Return the case for a seed. Every third one is damaged."""
    generator = Generator(seed)
    return generator.case(generator.randint(1, 4)) if seed % 3 else generator.damaged_case()
