"""dynamo_ray: a highly available, replicated key-value store that runs inside a Ray cluster.

    cluster = dynamo_ray.start("carts", nodes=5, n=3, r=2, w=2)
    client = dynamo_ray.connect("carts", resolver=dynamo_ray.union_of_sets)
    found = client.get("cart:14075")
    client.put("cart:14075", b'["milk"]', context=found.context)
    client.get("cart:14075").value

It follows Amazon's Dynamo (SOSP 2007): every key is on N nodes, there is no leader, writes are
accepted as long as W nodes are reachable, and conflicting values are kept as siblings, which the
client's resolver merges.

Imports are lazy, so a program that only reads and writes loads neither Ray nor Arrow.
"""

import os as _os
from typing import TYPE_CHECKING

from dynamo_ray.core import release
from dynamo_ray.process.lazy_imports import names_from

if TYPE_CHECKING:
    from dynamo_ray.add_ons.crdt.async_types import AsyncSharedDict, AsyncSharedFlag, AsyncSharedSet
    from dynamo_ray.add_ons.crdt.blocking_types import SharedDict, SharedFlag, SharedSet
    from dynamo_ray.add_ons.crdt.payloads import shared_contents
    from dynamo_ray.add_ons.first_seen.datasets import drop_seen
    from dynamo_ray.add_ons.redis.admin.status import RedisStatus
    from dynamo_ray.add_ons.redis.admin.urls import redis_url
    from dynamo_ray.admin.status import NodeStatus, Status
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.client.blocking.client import Client
    from dynamo_ray.client.exact.api import AsyncExactKeys, ExactKeys
    from dynamo_ray.client.exact.locks import AsyncLock, Lock
    from dynamo_ray.client.results import CONCURRENT, ExactFound, ExactWritten, Found, Written
    from dynamo_ray.client.tracing.spans import as_spans
    from dynamo_ray.client.tracing.traces import Trace
    from dynamo_ray.cluster.connecting import async_client, connect, connect_async
    from dynamo_ray.cluster.datasets import read_dataset, write_dataset
    from dynamo_ray.cluster.deleting import delete_cluster
    from dynamo_ray.cluster.handle import Cluster
    from dynamo_ray.cluster.lifecycle import attach, start
    from dynamo_ray.codecs import Codec, CodecLike, codec
    from dynamo_ray.core.settings import SettingsError
    from dynamo_ray.errors import (
        AuthenticationError,
        BackupError,
        BackupNotFoundError,
        BackupRefusedError,
        BackupUnavailableError,
        BadRequestError,
        BatchError,
        ClosedError,
        ClusterBusyError,
        ClusterExistsError,
        ClusterFullError,
        ClusterNotFoundError,
        ConditionFailedError,
        ConflictError,
        DataDirectoryError,
        DecodeError,
        DynamoError,
        InvalidContextError,
        KeyTooLargeError,
        LockBusyError,
        LockLostError,
        NotANumberError,
        OperationTimeoutError,
        OverloadedError,
        ReadOnlyTokenError,
        TooManySiblingsError,
        UnavailableError,
        UnsafeChangeError,
        ValueTooLargeError,
        WrongTypeError,
    )
    from dynamo_ray.resolvers import Resolver, Sibling, keep_all, last_write_wins, union_of_sets


__version__ = release.VERSION

__all__ = [
    "CONCURRENT",
    "AsyncClient",
    "AsyncExactKeys",
    "AsyncLock",
    "AsyncSharedDict",
    "AsyncSharedFlag",
    "AsyncSharedSet",
    "AuthenticationError",
    "BackupError",
    "BackupNotFoundError",
    "BackupRefusedError",
    "BackupUnavailableError",
    "BadRequestError",
    "BatchError",
    "Client",
    "ClosedError",
    "Cluster",
    "ClusterBusyError",
    "ClusterExistsError",
    "ClusterFullError",
    "ClusterNotFoundError",
    "Codec",
    "CodecLike",
    "ConditionFailedError",
    "ConflictError",
    "DataDirectoryError",
    "DecodeError",
    "DynamoError",
    "ExactFound",
    "ExactKeys",
    "ExactWritten",
    "Found",
    "InvalidContextError",
    "KeyTooLargeError",
    "Lock",
    "LockBusyError",
    "LockLostError",
    "NodeStatus",
    "NotANumberError",
    "OperationTimeoutError",
    "OverloadedError",
    "ReadOnlyTokenError",
    "RedisStatus",
    "Resolver",
    "SettingsError",
    "SharedDict",
    "SharedFlag",
    "SharedSet",
    "Sibling",
    "Status",
    "TooManySiblingsError",
    "Trace",
    "UnavailableError",
    "UnsafeChangeError",
    "ValueTooLargeError",
    "Written",
    "WrongTypeError",
    "as_spans",
    "async_client",
    "attach",
    "codec",
    "connect",
    "connect_async",
    "delete_cluster",
    "drop_seen",
    "keep_all",
    "last_write_wins",
    "read_dataset",
    "redis_url",
    "shared_contents",
    "start",
    "union_of_sets",
    "write_dataset",
]

_HOMES = {
    "client.blocking.client": ("Client",),
    "client.async_client": ("AsyncClient",),
    "cluster.lifecycle": ("Cluster", "attach", "start"),
    "cluster.deleting": ("delete_cluster",),
    "add_ons.redis.admin.urls": ("redis_url",),
    "codecs": ("Codec", "CodecLike", "codec"),
    "cluster.connecting": ("async_client", "connect", "connect_async"),
    "core.settings": ("SettingsError",),
    "errors": [name for name in __all__ if name.endswith("Error") and name != "SettingsError"],
    "client.results": ("CONCURRENT", "ExactFound", "ExactWritten", "Found", "Written"),
    "client.exact.locks": ("AsyncLock", "Lock"),
    "client.tracing.spans": ("as_spans",),
    "client.tracing.traces": ("Trace",),
    "client.exact.api": ("AsyncExactKeys", "ExactKeys"),
    "add_ons.crdt.async_types": ("AsyncSharedDict", "AsyncSharedFlag", "AsyncSharedSet"),
    "add_ons.crdt.blocking_types": ("SharedDict", "SharedFlag", "SharedSet"),
    "add_ons.crdt.payloads": ("shared_contents",),
    "resolvers": ("Resolver", "Sibling", "keep_all", "last_write_wins", "union_of_sets"),
    "add_ons.redis.admin.status": ("RedisStatus",),
    "admin.status": ("NodeStatus", "Status"),
    "add_ons.first_seen.datasets": ("drop_seen",),
    "cluster.datasets": ("read_dataset", "write_dataset"),
}


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])


__getattr__ = names_from(__name__, _HOMES)

if _os.environ.get("DYNAMO_RAY_TESTING"):  # a test's child may start tasks before it connects
    from dynamo_ray.cluster.finding import redirection as _redirection

    _redirection.redirect_ray_workers()
