"""Conversion between LangGraph's checkpoints and the entries of a thread's log."""

import json
from collections.abc import Container, Mapping, Sequence
from typing import Any, NamedTuple, cast

from langgraph.checkpoint.base import WRITES_IDX_MAP, Checkpoint, CheckpointMetadata
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from dynamo_ray.langgraph import deserializing
from dynamo_ray.langgraph.admission import Write, effective_writes
from dynamo_ray.langgraph.threads.paging import INLINE_BYTES
from dynamo_ray.langgraph.threads.records import (
    Body,
    CheckpointEntry,
    WritesEntry,
    pack,
    unpack,
)
from dynamo_ray.langgraph.threads.snapshot import Snapshot

Typed = tuple[str, bytes]  # a serialized value
CIPHER_MARK = "+"  # in the type of an encrypted value, whose bytes differ each time


class Channels(NamedTuple):
    """The serialized values of a checkpoint's channels."""

    small: Mapping[str, Typed]
    large: Mapping[str, Body]

    def only(self, names: Container[str]) -> Channels:
        return Channels(
            {name: one for name, one in self.small.items() if name in names},
            {name: one for name, one in self.large.items() if name in names},
        )


def checkpoint_entry(
    serde: SerializerProtocol,
    namespace: str,
    parent: str | None,
    checkpoint: Checkpoint,
    metadata: CheckpointMetadata,
    unchanged: Channels,
) -> tuple[CheckpointEntry, dict[str, Typed], list[str]]:
    """Serialize a LangGraph checkpoint, reusing the already serialized channels in `unchanged`.

    Returns a tuple of:
    - the record to store;
    - the small channel values embedded in that record, for reuse by the next checkpoint;
    - the names of changed channels that hold large, unencrypted lists, whose items the caller can
      deduplicate against the parent checkpoint (splitting.py).
    """
    values = checkpoint["channel_values"]
    small: dict[str, Typed] = {}
    large: dict[str, Body] = {}
    lists: list[str] = []
    for channel, value in values.items():
        if channel in unchanged.large:
            large[channel] = unchanged.large[channel]
        elif channel in unchanged.small:
            small[channel] = unchanged.small[channel]
        elif len((typed := serde.dumps_typed(value))[1]) > INLINE_BYTES:
            large[channel] = pack(typed)
            if isinstance(value, list) and CIPHER_MARK not in typed[0]:
                lists.append(channel)
        else:
            small[channel] = typed
    rest = {name: value for name, value in checkpoint.items() if name != "channel_values"}
    replays = tuple(
        channel
        for channel in metadata.get("counters_since_delta_snapshot") or ()
        if channel in checkpoint["channel_versions"] and channel not in values
    )
    entry = CheckpointEntry(
        number=0,
        namespace=namespace,
        id=checkpoint["id"],
        parent=parent,
        metadata=pack(_dump_metadata(serde, metadata)),
        body=pack((serde.dumps_typed(rest), small)),
        channels=large,
        replays=replays,
    )
    return entry, small, lists


def _dump_metadata(serde: SerializerProtocol, metadata: CheckpointMetadata) -> Typed:
    try:
        return serde.dumps_typed(metadata)
    except TypeError:
        if not isinstance(serde, JsonPlusSerializer):  # another one may have to encrypt it
            raise
        # The savers for SQL keep metadata as JSON, which has integers of any size.
        return "json", json.dumps(metadata).encode()


def writes_entry(
    serde: SerializerProtocol,
    namespace: str,
    checkpoint_id: str,
    writes: Sequence[tuple[str, Any]],
    task_id: str,
    task_path: str,
) -> WritesEntry:
    rows = [
        (WRITES_IDX_MAP.get(channel, index), channel, serde.dumps_typed(value))
        for index, (channel, value) in enumerate(writes)
    ]
    return WritesEntry(0, namespace, checkpoint_id, str(task_id), task_path, pack(rows))


def is_same(serde: SerializerProtocol, stored: Typed, value: Any) -> bool:
    """Return whether `value` equals a serialized one. The bytes may differ, as with encryption."""
    typed = serde.dumps_typed(value)
    return (
        typed == stored
        or (deserializing.load(serde, typed) == deserializing.load(serde, stored)) is True
    )


class Decoder:
    """Deserializes checkpoints and writes. First fetch their large values with `Snapshot.load`."""

    def __init__(self, serde: SerializerProtocol, snapshot: Snapshot) -> None:
        self._serde, self._snapshot = serde, snapshot

    def value(self, body: Body) -> Any:
        return deserializing.load(self._serde, self._unpack(body))

    def metadata(self, entry: CheckpointEntry) -> CheckpointMetadata:
        return cast(CheckpointMetadata, self.value(entry.metadata))

    def checkpoint(self, entry: CheckpointEntry) -> Checkpoint:
        rest, small = self._unpack(entry.body)
        values = {
            channel: deserializing.load(self._serde, typed) for channel, typed in small.items()
        }
        values |= {channel: self.value(body) for channel, body in entry.channels.items()}
        return cast(Checkpoint, {**deserializing.load(self._serde, rest), "channel_values": values})

    def small_channels(self, entry: CheckpointEntry) -> dict[str, Typed]:
        small: dict[str, Typed] = self._unpack(entry.body)[1]
        return small

    def writes(self, checkpoint: CheckpointEntry) -> list[Write]:
        return effective_writes(
            Write(entry.task_path, entry.task_id, slot, channel, typed, entry.epoch)
            for entry in self._snapshot.writes_of(checkpoint)
            for slot, channel, typed in self._unpack(entry.body)
        )

    def _unpack(self, body: Body) -> Any:
        return unpack(self._snapshot.bytes_of(body))
