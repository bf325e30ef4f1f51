"""Plugs optional features, such as the Redis port, into `Cluster`, startup and upgrades."""

from typing import Protocol

from dynamo_ray.add_ons.redis.admin import port_changes
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.starting.start_arguments import StartArguments


class ClusterAddOns(port_changes.RedisMethods):
    """A base class that gives Cluster the methods of add-ons, such as `redis_url`."""


class Port(Protocol):
    """The hooks that `start` and `upgrade` call for an extra coordinator port, such as Redis's."""

    def check_free(self, arguments: StartArguments, host: str, ray_address: str = "") -> None: ...
    def check_encryption(self, cluster_id: bytes, encrypt: str) -> None: ...
    def to_start_with(self, stored: StoredCluster, arguments: StartArguments) -> StoredCluster: ...
    def publish(self, stored: StoredCluster) -> None: ...
    def wait_until_open(self, stored: StoredCluster) -> None: ...


PORTS: tuple[Port, ...] = (port_changes,)
