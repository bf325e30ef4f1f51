"""Enables, disables or changes the port on which a cluster serves Redis clients.

A running cluster keeps the port number in Ray's key-value store (redis/port_setting.py), and a
stopped one in CLUSTER.json. A change writes both.
"""

import errno
import logging
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from dynamo_ray import actors
from dynamo_ray.actors.ports import bind_error
from dynamo_ray.add_ons.redis import port_setting
from dynamo_ray.add_ons.redis.admin.status import (
    RedisStatus,
    host_of,
    in_use_text,
    port_of,
    redis_status,
)
from dynamo_ray.admin.status import Status
from dynamo_ray.client.arguments import bool_of
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.finding.ownership import acting_on
from dynamo_ray.cluster.finding.redirection import check_may_manage
from dynamo_ray.cluster.starting.start_arguments import (
    IN_CLEAR,
    OFF,
    StartArguments,
    plain_port,
    secret_with_redis,
)
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.errors import BadRequestError, steps
from dynamo_ray.profiles.files import CONFIG_FILE
from dynamo_ray.wire.tls.encryption import SECRET

# How long to wait for the coordinators to apply a change. They poll for it every second.
APPLY_S = 10.0
POLL_S = 0.1
Described = Mapping[str, Mapping[str, Any]]  # the statuses of members, by name
_log = logging.getLogger("dynamo_ray.start")


class RedisMethods:
    """The methods of Cluster for its Redis port."""

    name: str
    token: str
    config: ClusterConfig

    def status(self) -> Status:
        raise NotImplementedError

    def redis_url(self) -> str:
        """Return a URL for Redis clients, which contains the token; see `dynamo_ray.redis_url`."""
        return self.status().redis.url_with(self.token)

    def set_redis_port(self, port: int | str | None, *, dry_run: bool = False) -> RedisStatus:
        """Serve Redis clients on `port`, or stop serving them if it is "off" or None.

        The setting is persistent and needs no restart. Connections to the old port are closed.
        Waits for the coordinators, returns the new status, and logs that status's `problems`.
        With `dry_run=True`, only validates the change, and returns the current status.

        Raises BadRequestError if no machine can listen on the port, and SettingsError for an
        invalid port or a cluster with encrypt="secret".
        """
        check_may_manage()
        wanted, dry_run = plain_port(port), bool_of("dry_run", dry_run)
        with acting_on(self.config):
            return change(self.name, wanted, dry_run)


def check_encryption(cluster_id: bytes, encrypt: str) -> None:
    if encrypt == SECRET and port_setting.read(cluster_id):
        raise secret_with_redis(f"use --encrypt DIR, or first run `dynamo-ray redis --port {OFF}`")


def check_free(arguments: StartArguments, host: str, ray_address: str = "") -> None:
    """Raise BadRequestError if `start` was given a Redis port that this machine cannot use.

    A port saved by an earlier start is not checked: the cluster must start even if it is taken.
    """
    if (port := arguments.redis(None)) and (error := bind_error(host, port)):
        raise BadRequestError(_unusable(host, port, error, ray_address))


def to_start_with(stored: StoredCluster, arguments: StartArguments) -> StoredCluster:
    """Return the cluster settings for a restart, keeping the Redis port off if a user disabled it.

    The saved settings `stored` may be stale and still list the port. It is then removed, unless
    `arguments` explicitly asks for a Redis port.
    """
    port = stored.redis_port
    # Ask Ray's key-value store too: CLUSTER.json is outdated if its last update failed.
    if port is None or arguments.redis_port or port_setting.read(stored.config.cluster_id, port):
        return stored
    _log.warning("the Redis port stays off; give --redis-port %d to switch it on again", port)
    return replace(stored, redis_port=None)


def publish(stored: StoredCluster) -> None:
    """Write the Redis port to Ray's key-value store. Call this before any coordinator starts."""
    if stored.redis_port != port_setting.read(stored.config.cluster_id):
        port_setting.write(stored.config.cluster_id, stored.redis_port)


def wait_until_open(stored: StoredCluster) -> None:
    """Wait for the coordinators of a starting cluster to open the Redis port; log any problems."""
    if stored.redis_port is not None:
        for problem in _applied(stored.config.name, stored.redis_port).problems:
            _log.warning("%s", problem)


def change(cluster: str, port: int | None, dry_run: bool = False) -> RedisStatus:
    """Set the Redis port of a running cluster (None for off), and return the resulting status."""
    place = actors.fleet.lookup.locate(cluster)
    cluster_id = place.config.cluster_id
    described = actors.fleet.polling.describe(
        actors.fleet.registry.members(cluster), actors.fleet.timeouts.POLL_S
    )
    if port is not None:  # nothing may prevent switching off
        _check_encryption(described)
        if port != port_setting.read(cluster_id):
            _check_coordinators(cluster, port, described)
    if dry_run:
        return redis_status([one for one in described.values() if "redis" in one])
    port_setting.write(cluster_id, port)
    steps.note(f"set the Redis port to {port or OFF}")
    actors.fleet.announcing.announce_settings(cluster)
    unsaved = [*_save(cluster, cluster_id, port, described)]
    status = _applied(cluster, port)
    status = replace(status, problems=status.problems + unsaved)
    for problem in status.problems:
        _log.warning("%s", problem)
    return status


def _check_encryption(described: Described) -> None:
    """Raise an error if the members' encryption rules out a Redis port."""
    if any(one.get("tls", {}).get("by") == SECRET for one in described.values()):
        raise secret_with_redis(f"first run `dynamo-ray upgrade` with --encrypt DIR, or {IN_CLEAR}")


def _check_coordinators(cluster: str, port: int, described: Described) -> None:
    """Test `port` on each reachable coordinator host. Raise BadRequestError if none can bind it."""
    from dynamo_ray.actors.calls.replies import replies
    from dynamo_ray.actors.ray_cluster import attaching

    calls = {
        host: handle.__ray_call__.remote(lambda _, *address: bind_error(*address), host, port)
        for name, handle in actors.fleet.registry.members(cluster, actors.fleet.COORDINATOR).items()
        if (host := host_of(described.get(name, {})))
    }
    errors = replies(calls, actors.fleet.timeouts.POLL_S)
    if errors and all(errors.values()):
        host = min(errors)
        raise BadRequestError(_unusable(host, port, errors[host], attaching.ray_address()))


def _unusable(host: str, port: int, error: OSError, ray_address: str) -> str:
    if error.errno != errno.EADDRINUSE:
        why = f"cannot listen on port {port} of {host} ({error.strerror}); choose another port"
    elif ray_address.endswith(f":{port}"):
        why = (
            f"Ray's head uses port {port}; choose another port, such as {port + 1}, or start Ray"
            " with another --port"
        )
    else:
        why = in_use_text(host, port)
    return f"the Redis port cannot be opened: {why}"


def _save(cluster: str, cluster_id: bytes, port: int | None, described: Described) -> Iterator[str]:
    """Save the Redis port in the local or remote CLUSTER.json. Yield a warning if that fails."""
    folders = directory.folders_of(cluster, described)
    if why := directory.save_anywhere(folders, directory.keep_redis_port, cluster_id, port):
        yield (
            f"the change was not saved in {CONFIG_FILE} ({why}); give --redis-port {port or OFF}"
            " when you start the cluster again"
        )


def _applied(cluster: str, port: int | None) -> RedisStatus:
    """Wait for the coordinators to apply the Redis `port` setting, and return the Redis status."""
    deadline = time.monotonic() + APPLY_S
    while True:
        described = actors.fleet.polling.describe(
            actors.fleet.registry.members(cluster, actors.fleet.COORDINATOR),
            actors.fleet.timeouts.POLL_S,
        )
        late = [name for name, one in described.items() if not _has_tried(one, port)]
        status = redis_status([{**one, "name": name} for name, one in described.items()])
        if not (late or status.problems) or time.monotonic() > deadline:
            break
        if not late:  # a coordinator may have opened the port just after it was asked
            deadline = min(deadline, time.monotonic() + 5 * POLL_S)
        time.sleep(POLL_S)
    if not late:
        return status
    problem = (
        f"{', '.join(late)} did not confirm that the Redis port is {port or OFF}; each coordinator"
        " applies that once it reaches Ray's head"
    )
    return replace(status, problems=[problem, *status.problems])


def _has_tried(coordinator: Mapping[str, Any], port: int | None) -> bool:
    if coordinator["state"] != "up" or port_of(coordinator) != port:
        return False
    redis = coordinator.get("redis")
    return redis is None or bool(redis["listening"] or redis["problem"])
