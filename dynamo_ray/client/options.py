"""The keyword arguments of clients and their calls, for type checkers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypedDict, TypeVar

from dynamo_ray.codecs import Codec, CodecLike
from dynamo_ray.resolvers import Resolver

if TYPE_CHECKING:
    from dynamo_ray.client.tracing.traces import Trace

T = TypeVar("T")
Buffer = bytearray | memoryview  # accepted in the place of bytes
TypedCodec = type[T] | Codec[T] | CodecLike[T]
Coordination = Literal["server", "client"]
Transport = Literal["wire", "ray"]


class TimeoutOption(TypedDict, total=False):
    timeout_s: float | None


class ReadOptions(TimeoutOption, total=False):
    r: int | None
    strict: bool | None


class WriteOptions(TimeoutOption, total=False):
    w: int | None
    strict: bool | None


class PutOptions(WriteOptions, total=False):
    ttl_s: float | None


class PutManyOptions(PutOptions, total=False):
    contexts: Mapping[Any, bytes] | None


class ExactWriteOptions(TimeoutOption, total=False):
    if_absent: bool
    ttl_s: float | None


class ExactPutOptions(ExactWriteOptions, total=False):
    if_version: int


class ExactPutManyOptions(ExactWriteOptions, total=False):
    if_versions: Mapping[Any, int] | None


class Defaults(ReadOptions, WriteOptions, total=False):
    resolver: Resolver[Any] | None


class CopyOptions(Defaults, total=False):
    trace: Callable[[Trace], Any] | None


class ClientOptions(Defaults, total=False):
    coordination: Coordination
    transport: Transport


class ConnectOptions(ClientOptions, total=False):
    address: str | Sequence[str] | None
    token: str | None
