"""The benchmark's exact keys, on as many storage nodes as etcd has members."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import dynamo_ray
from benchmarks.harness.scheduled_stores import Dynamo
from benchmarks.peers.etcd.members import MEMBERS


class ExactKeys(Dynamo):
    """A cluster whose exact keys are read, and written unconditionally."""

    has_siblings = False

    def get(self, key: bytes) -> bytes:
        assert self._client.exact.get(key).value, "a get has found no value"
        return b""

    def put(self, key: bytes, value: bytes, context: bytes) -> None:
        self._client.exact.put(key, value)

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        self._client.exact.put_many(values)

    def values_of(self, keys: Sequence[bytes]) -> list[Sequence[bytes | None]]:
        found = self._client.exact.get_many(keys)
        return [(found[key].value,) for key in keys]


@contextmanager
def exact_keys_in(folder: Path) -> Iterator[ExactKeys]:
    """Run a new cluster, with its data under `folder`, for the duration of the block."""
    with (
        tempfile.TemporaryDirectory(dir=folder) as data,
        dynamo_ray.start("failover", nodes=MEMBERS, n=MEMBERS, data_dir=data) as cluster,
        cluster.connect() as client,
    ):
        yield ExactKeys(cluster, client)
