"""The few calls of etcd's API that the benchmarks use. Field numbers are from its rpc.proto."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from benchmarks.peers.etcd.channel import Channel

WITH_LENGTH = 2  # protobuf's wire type for bytes and messages; all other fields here are integers
NEVER_CREATED = b"\x10\x01\x28\x00"  # Compare(target=CREATE, create_revision=0)


class Status(NamedTuple):
    """What a member reports about itself."""

    release: str
    is_leader: bool


class Client(Channel):
    """A connection to one member. All reads are linearizable, which is etcd's default."""

    async def put(self, key: bytes, value: bytes) -> None:
        await self.call(b"/etcdserverpb.KV/Put", _field(1, key) + _field(2, value))

    async def put_if_absent(self, key: bytes, value: bytes) -> bool:
        """Write the key unless it exists, and return whether it was written."""
        condition = _field(1, NEVER_CREATED + _field(3, key))
        on_success = _field(2, _field(2, _field(1, key) + _field(2, value)))
        reply = await self.call(b"/etcdserverpb.KV/Txn", condition + on_success)
        return bool(_fields(reply).get(2))

    async def get(self, key: bytes) -> bytes | None:
        pair = _fields(await self.call(b"/etcdserverpb.KV/Range", _field(1, key))).get(2)
        return None if pair is None else _fields(pair).get(5, b"")

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> None:
        await asyncio.gather(*map(self.put, mapping, mapping.values(), strict=False))

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return await asyncio.gather(*map(self.get, keys))

    async def status(self) -> Status:
        reply = _fields(await self.call(b"/etcdserverpb.Maintenance/Status", b""))
        member, release, leader = _fields(reply[1])[2], reply[2], reply.get(4)
        return Status(release.decode(), member == leader)


def _field(number: int, content: bytes) -> bytes:
    head, length = [number << 3 | WITH_LENGTH], len(content)
    while length > 0x7F:
        head.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes([*head, length]) + content


def _fields(message: bytes) -> dict[int, Any]:
    """Return the fields of a protobuf message by number, each as an integer or bytes."""
    found: dict[int, Any] = {}
    at = 0
    while at < len(message):
        tag, at = _varint(message, at)
        value, at = _varint(message, at)
        if tag & 7 == WITH_LENGTH:
            found[tag >> 3] = message[at : at + value]
            at += value
        else:
            found[tag >> 3] = value
    return found


def _varint(message: bytes, at: int) -> tuple[int, int]:
    """Return the integer that starts at `at`, and the offset after it."""
    value = shift = 0
    while message[at] & 0x80:
        value |= (message[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
    return value | message[at] << shift, at + 1
