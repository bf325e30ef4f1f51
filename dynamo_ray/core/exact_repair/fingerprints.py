"""The fingerprints of a node's Paxos registers, and its answers to owners that compare them.

They work as those of ordinary keys do (replica/fingerprints.py), but cover only the key and its
accepted ballot, which identifies the content. native/table/fingerprints.c computes the same.
"""

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from heapq import nsmallest
from itertools import filterfalse
from typing import Any

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import accepted_in
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.messages.paxos import Ballots, ListRegisters, RegisterDigests
from dynamo_ray.core.replica.fingerprints import (
    FINGERPRINT,
    STEP_BYTES,
    STEP_KEYS,
    Fingerprints,
    Selection,
    position_of,
)
from dynamo_ray.core.versions.version import HASH_BYTES

BLOCK_KEYS = 256  # a few milliseconds of work
READS_PER_HASH = 200  # so many stored fingerprints are combined in the time of hashing one key


class RegisterFingerprints(Fingerprints):
    """The fingerprints of registers that are kept in dicts."""

    def select(self, partition: int, wanted: Selection, most: int, expired_ms: int) -> list[bytes]:
        known = {one for (one,) in FINGERPRINT.iter_unpack(wanted.known)}
        rows, start = self._within(partition, wanted.leaves), position_of(wanted.after)
        unknown = ((one >> 48, key) for key, one in rows if one not in known)
        return [key for _, key in nsmallest(most, (one for one in unknown if one > start))]

    def _hash(self, partition: int) -> Iterator[int]:
        registers, cached = self._maps[partition], self._cached.setdefault(partition, {})
        self._used_ms[partition] = self._now_ms
        for key in filterfalse(cached.__contains__, registers):
            ballot = b"" if key == META_KEY else accepted_in(registers[key])
            hashed = blake2b(ballot + key, digest_size=HASH_BYTES).digest()
            cached[key] = max(2, position_of(key)[0] << 48 | int.from_bytes(hashed[:6], "big"))
            yield len(key)


class TableFingerprints(Fingerprints):
    """The fingerprints of registers that are kept in the tables of the C extension."""

    def __init__(self, tables: Sequence[Any]) -> None:
        super().__init__(tables)
        self._tables = tables
        for table in tables:
            table.hold_registers()

    def changed(self, partition: int) -> int:
        return len(self._tables[partition]) - int(self._tables[partition].hashed)

    def refresh(self, partition: int) -> bool:
        return bool(self._tables[partition].refresh(5 * STEP_KEYS, 100 * STEP_BYTES))

    def digests(self, partition: int, width: int) -> bytes:
        return bytes(self._tables[partition].digests(width))

    def listed(self, partition: int, leaves: bytes) -> bytes:
        return bytes(self._tables[partition].fingerprints(leaves))

    def select(self, partition: int, wanted: Selection, most: int, expired_ms: int) -> list[bytes]:
        return list(self._tables[partition].select(*wanted, most, expired_ms))


def fingerprints_of(acceptor: Acceptor) -> Fingerprints:
    """Return fingerprints that follow the changes of the acceptor's registers."""
    registers = acceptor.registers
    if not isinstance(registers.maps[0], dict):
        return TableFingerprints(registers.maps)
    fingerprints = RegisterFingerprints(registers.maps)
    registers.observers.append(fingerprints.on_changed)
    return fingerprints


def digests_of(
    acceptor: Acceptor, fingerprints: Fingerprints, partitions: Sequence[int], width: int
) -> RegisterDigests:
    """Return the digests of as many of the first partitions as take a few milliseconds."""
    digests, counts, work = list[bytes | None](), list[int](), 0
    for partition in partitions:
        count = acceptor.registers.count(partition)
        if partition not in acceptor.voting:
            digests.append(None)
        elif count == 0:
            digests.append(bytes(width * FINGERPRINT.size))
        else:
            changed = fingerprints.changed(partition)
            if work > STEP_KEYS or not fingerprints.refresh(partition):
                break
            work += changed + count // READS_PER_HASH
            digests.append(fingerprints.digests(partition, width))
        counts.append(count)
    return RegisterDigests(digests, counts)


def unknown_ballots(
    acceptor: Acceptor, fingerprints: Fingerprints, request: ListRegisters, max_bytes: int
) -> Ballots:
    """List the next keys whose fingerprints the sender lacks, with about `max_bytes` of values."""
    stored = acceptor.registers.maps[request.partition]
    wanted = Selection(request.leaves, request.known, request.after, False)
    keys = fingerprints.select(request.partition, wanted, BLOCK_KEYS, 0)
    ballots, size = list[bytes](), 0
    for key in keys:
        if size > max_bytes:
            break
        ballots.append(accepted_in(register := stored[key]))
        size += len(key) + len(register)
    return Ballots(keys[: len(ballots)], ballots, b"", len(ballots) == len(keys) < BLOCK_KEYS)
