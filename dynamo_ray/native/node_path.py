"""Wraps the C code that only a storage node needs: its fast path, and its hashing."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.fast_path import FastResults
from dynamo_ray.core.replica.forest import DirtyKeys, Hasher
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.version import digest
from dynamo_ray.native import keys_of, module, new_map
from dynamo_ray.native.blocks import CompiledFingerprints, CompiledImporter
from dynamo_ray.native.bulk_rules import CompiledBulkRules, CompiledGarbageRules

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Library
    from dynamo_ray.native._compiled import Node as NodePath


class CompiledNode:
    """Wraps a storage node's fast path (node/node.c), which works directly on the node's data.

    Requests are served in batches: call `begin`, then `take` once for each request, and then `end`.
    """

    def __init__(self, node: Node, settings: Settings, compiled: Library) -> None:
        self._node = node
        self._hooks = FastPathHooks(node)
        self._source = node.background.source
        limits, mint_ms = settings.limits, int(settings.times.max_message_lifetime_s / 2 * 1000)
        new_path = partial(
            compiled.Node,
            node.replica.maps,
            FastResults,
            mint_ms,
            min(limits.batch_bytes, limits.frame_bytes // 2),  # a reply must fit into a frame
            limits.siblings,
            limits.sibling_bytes,
        )
        self.path = self._compiled = new_path()
        node.replica.puts.use_map_type(new_map)
        self.fingerprints = CompiledFingerprints(node.replica.maps)
        # Blocks have batches of their own, which need neither epochs nor the time.
        blocks = new_path()
        begin = partial(self._open, blocks, (None,) * len(node.replica.maps), 0, 0)
        self.importer = CompiledImporter(compiled, blocks, begin, node.replica.puts)
        self._exact: ExactOwner | None = None
        self._library = compiled
        self.hasher = CompiledHasher(compiled)
        self._epochs_key: tuple[tuple[bytes, ...], frozenset[int]] = (), frozenset()
        self._open_epochs: tuple[bytes | None, ...] = ()
        # Process one request. Returns False, and changes nothing, if it needs the slow path; and
        # None if it must wait, because the batch has had its slice (core/pace.py).
        self.take = self._compiled.take
        self.take_frames = self._compiled.take_frames
        # Finish the batch, and return its replies and changes for the state machine.
        self.end = self._compiled.end
        # Record latencies, given the reply frames sent and the seconds since their requests.
        self.record_latency = self._compiled.record_latency
        # Return the latencies of each kind of request, as the data of a Histogram.
        self.latencies = self._compiled.latencies

    def speed_up_repair(self) -> None:
        """Switch the node's hashing, comparing and merging of blocks to the C code."""
        self._hooks.use_for_repair(self.hasher, self.fingerprints, self.importer)

    def begin(self, ring: Ring, now_ms: int, wall_ms: int) -> bool:
        """Start a batch of fast-path requests, which the caller must finish by calling `end`.

        Returns False, and starts no batch, if the node currently needs the slow path for all
        requests. `now_ms` is the monotonic time, and `wall_ms` the Unix time.
        """
        if not self._hooks.is_allowed:
            return False
        if self._node.exact is not self._exact:
            self._begin_exact()
        epochs = self._epochs(ring) if self._source.closed else ring.epochs
        self._open(self._compiled, epochs, now_ms, wall_ms)
        return True

    def _open(
        self, path: NodePath, epochs: tuple[bytes | None, ...], now_ms: int, wall_ms: int
    ) -> None:
        replica = self._node.replica
        dots, (young, old) = replica.dots, replica.puts.generations
        path.begin(
            dots.prefix,
            dots.last,
            dots.ended,
            young,
            old,
            replica.owned,
            replica.doubted,
            epochs,
            replica.hints.of_key,
            replica.hints.room,
            replica.delta_threshold,
            now_ms,
            wall_ms,
            replica.knows_time,
            replica.expired_ms,
            replica.pruned.of_key,
        )

    def _begin_exact(self) -> None:
        self._exact = exact = self._node.exact
        assert exact is not None
        library = self._library
        exact.use_rules(CompiledBulkRules(library), CompiledGarbageRules(library), library.Timers())
        registers, acceptor = exact.registers, exact.acceptor
        registers.store = library.store_registers
        self._compiled.begin_exact(
            registers.maps, acceptor.voting, registers.pending, acceptor.timers
        )

    def _epochs(self, ring: Ring) -> tuple[bytes | None, ...]:
        """Return each partition's ring version, or None if it is write-locked for a transfer."""
        # The C code leaves requests for a partition without an epoch to the slow path.
        closed = self._source.closed
        if self._epochs_key != (ring.epochs, closed):
            epochs = [None if p in closed else one for p, one in enumerate(ring.epochs)]
            self._epochs_key, self._open_epochs = (ring.epochs, closed), tuple(epochs)
        return self._open_epochs


class CompiledHasher(Hasher):
    """Hashes keys and states for the Merkle trees in C, about twenty times faster than Python."""

    slice_keys = 10 * Hasher.slice_keys
    BYTES_PER_CALL = 64 * 1024  # bytes of states per call, which take a fraction of a millisecond
    BYTES_PER_COST = 1024

    def __init__(self, compiled: Library) -> None:
        self._compiled = compiled

    def digests(self, states: list[bytes]) -> list[bytes]:
        return self._compiled.digests(states, digest)

    def mark_stale(self, stale: dict[int, bytearray], marks: list[DirtyKeys]) -> None:
        self._compiled.mark_stale(stale, marks)

    def keys_of(self, states: dict[bytes, bytes]) -> Sequence[bytes]:
        return keys_of(states)

    def find_stale(
        self, keys: Sequence[bytes], start: int, stale: bytearray
    ) -> tuple[Sequence[tuple[int, bytes]], int]:
        """Scan a batch of `keys` from index `start` for keys whose Merkle bucket needs rehashing.

        `stale[bucket]` is nonzero for such buckets. Return (the (bucket, key) pairs found, the
        estimated CPU cost of the scan).
        """
        found = self._compiled.find_stale(keys, start, start + self.slice_keys, stale)
        return found, self.scan_cost(len(keys) - start) + len(found) // 10

    def entries(
        self, states: dict[bytes, bytes], keys: list[bytes], start: int
    ) -> tuple[bytes, int, int]:
        """Serialise a batch of keys and their states, as input for a Merkle bucket's hash.

        The batch begins at `keys[start]`. Return (bytes, next index, estimated CPU cost).
        """
        entries, stop, size = self._compiled.entries(states, keys, start, self.BYTES_PER_CALL)
        if stop == start:
            return super().entries(states, keys, start)  # this state is too complex or large for C
        return entries, stop, 1 + size // self.BYTES_PER_COST + (stop - start) // 2


def compiled_node(node: Node, settings: Settings) -> CompiledNode | None:
    compiled = module()
    return None if compiled is None else CompiledNode(node, settings, compiled)
