"""Random cases for the garbage collection rules and timers of exact keys, in C or in Python.

Each function takes the C library, or None for Python, and returns all that the code did.
"""

import random
from collections import defaultdict

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import encode_register, initial_acceptor_ids, make_ballot
from dynamo_ray.core.exact.content import ENTRY, HEAD, Content
from dynamo_ray.core.exact.due_index import BUCKET_MS, NEAR_MS
from dynamo_ray.core.exact.gc_rules import SHORT_CONTENT_BYTES, GarbageRules, Timing
from dynamo_ray.core.exact.metadata import META_KEY, PartitionMeta
from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.core.exact.timers import Timers
from dynamo_ray.core.messages.paxos import Forget
from dynamo_ray.native import new_map
from dynamo_ray.native.bulk_rules import CompiledGarbageRules

IDS, NOW_MS, OLD_BEFORE_MS = initial_acceptor_ids(3), 20 * BUCKET_MS, 500
KEYS = {b"a": 0, b"b": 0, b"c": 1, b"absent": 0}
CONDITIONAL = make_ballot(b"", 5, b"proposer")


def ballot(counter: int) -> bytes:
    return make_ballot(IDS, counter, b"proposer")


def random_node(library, seed: int) -> tuple[Acceptor, Timing]:
    """Return a node whose registers, timers and metadata are near the limits of the rules."""
    rng = random.Random(seed)

    def usually(usual, *others):
        return usual if rng.random() < 0.9 else rng.choice(others)

    def new_id() -> bytes:
        began_ms = OLD_BEFORE_MS + BUCKET_MS * rng.randrange(-1, 3) + rng.randrange(-2, 2)
        return usually(began_ms, 0, 2**40, 2**64 - 1).to_bytes(8) + rng.randbytes(8)

    acceptor = Acceptor(b"proposer", Registers([new_map(), new_map()]), 3)
    acceptor.timers, acceptor.wall_offset_ms = library.Timers() if library else Timers(), 0
    for partition, stored in enumerate(acceptor.registers.maps):
        stored[META_KEY] = PartitionMeta(IDS, reserved=ballot(usually(5, 4, 6))).to_bytes()
        acceptor.meta(partition)
        acceptor.least_promised[partition] = ballot(usually(1, 5))
        acceptor.voting |= usually({partition: IDS}, {})
    acceptor.closed = frozenset(usually((), [0]))
    acceptor.registers.pending = usually({}, {0: 1}, {b"a": 1})
    acceptor.registers.is_torn = usually(False, True)
    are_deleted = rng.random() < 0.3
    for key, partition in KEYS.items():
        done = b"".join(ENTRY.pack(new_id(), 0, 0, 1, 0) for _ in range(rng.randrange(3)))
        value = bytes(SHORT_CONTENT_BYTES - HEAD.size - len(done) + rng.randrange(2))
        head = usually(None if are_deleted else value, None, b""), rng.randrange(9)
        lifetime = usually(100, 0, 0, 2**40, 2**63), new_id()
        held = Content(*head, *lifetime, new_id(), done, rng.random() < 0.5)
        accepted = usually((ballot(2), held.to_bytes()), (b"", b""))
        if key != b"absent":
            register = encode_register(ballot(usually(4, 5, 6)), *accepted)
            acceptor.registers.maps[partition][key] = register
        seen_ms = usually(NOW_MS - rng.randrange(100, 106), NOW_MS + 1, 0)
        if since := usually(held.since, None, new_id()):
            acceptor.timers.start_ttl((partition, key), (since, seen_ms, usually(False, True)))
        if rng.random() < 0.5:
            acceptor.timers.schedule((partition, key), 0, NOW_MS)
    ranks = usually({0: rng.choice([0, 0, 1, 2]), 1: 0}, {})
    busy = rng.random() < 0.5, rng.choice([1, 1, 700])
    return acceptor, Timing(NOW_MS, OLD_BEFORE_MS, BUCKET_MS, *busy, ranks)


def drained(timers):
    """Return the starts of the TTLs, and remove and return the keys of each bucket."""
    times = [*range(NOW_MS - BUCKET_MS, NOW_MS + 9 * BUCKET_MS, BUCKET_MS), 2**62]
    starts = [timers.ttl_start((partition, key)) for key, partition in KEYS.items()]
    return starts, [list(timers.pop_due(now_ms, 9).items()) for now_ms in times]


def collected(library, acceptor: Acceptor, timing: Timing):
    rules, queues = CompiledGarbageRules(library) if library else GarbageRules(), defaultdict(dict)
    seen = [rules.expire(acceptor, KEYS, CONDITIONAL, NOW_MS)]
    rules.schedule(acceptor, {META_KEY: 0, **KEYS}, timing)
    seen.append(drained(acceptor.timers))
    rules.enqueue(acceptor, KEYS, timing, queues)
    seen += [drained(acceptor.timers), queues]
    for accepted in ballot(1), ballot(3), ballot(2), b"":
        for keys in [b"a", b"b", b"c"], [b"a"], [b"absent"]:
            message = Forget(keys, [KEYS[key] for key in keys], [accepted] * len(keys))
            seen.append(rules.forget(acceptor, message))
    registers = acceptor.registers
    seen += [[dict(one.items()) for one in registers.maps], registers.take_changed()]
    registers.on_failed(cut_back=True)  # restores the removed registers
    return seen, [dict(one.items()) for one in registers.maps]


def garbage_history(library, seed: int):
    return collected(library, *random_node(library, seed))


def timer_history(library, seed: int):
    """Fill and empty a set of timers twice, by random calls."""
    rng, timers, seen = random.Random(seed), library.Timers() if library else Timers(), []
    places = [(number % 3 * 300, b"%d" % number) for number in range(rng.choice([2, 150]))]
    now_ms = rng.choice([-1000, 10**9])
    for _ in range(2):
        for place in rng.choices(places, k=300):
            wait_ms = rng.choice([0, 0, 0, NEAR_MS, 5 * NEAR_MS]) + rng.randrange(-300, 900)
            rng.choice([timers.stop_ttl, timers.unschedule, timers.ttl_start])(place)
            if rng.random() < 0.5:
                timers.start_ttl(place, (rng.randbytes(16), now_ms, rng.random() < 0.5))
            if rng.random() < 0.5:
                timers.schedule(place, now_ms + wait_ms, now_ms)
            now_ms += rng.choice([0, 1, 1, 128]) if rng.random() < 0.99 else NEAR_MS
            due = timers.pop_due(now_ms, rng.randrange(3))
            seen.append((timers.ttl_start(rng.choice(places)), [*due.items()], timers.scheduled))
        for place in places:
            timers.stop_ttl(place)
        seen += [list(timers.pop_due(2**62, len(places))), timers.memory]
    return seen
