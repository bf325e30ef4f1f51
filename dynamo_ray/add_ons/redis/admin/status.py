"""Summarises what the coordinators report about the Redis port."""

import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

from dynamo_ray.errors import BadRequestError, UnavailableError

DEFAULT_PORT = 6379  # of both Redis and Ray's head
Coordinator = Mapping[str, Any]  # a coordinator's status


@dataclass(frozen=True, slots=True)
class RedisStatus:
    """The state of a cluster's Redis port.

    - `port`: the port number, or None if no coordinator that answers has one
    - `urls`: where Redis clients can connect now, one URL per machine, without the password
    - `connections`: the number of connected Redis clients
    - `commands`: the number of commands since the coordinators started
    - `scripts`: whether Lua scripts work at every URL
    - `problems`: what is wrong, in one sentence each
    """

    port: int | None = None
    urls: list[str] = field(default_factory=list)
    connections: int = 0
    commands: int = 0
    scripts: bool = False
    problems: list[str] = field(default_factory=list)

    def url_with(self, token: str) -> str:
        """Return one of `urls`, chosen at random, with the client token as the password.

        Raises BadRequestError if the port is off, and UnavailableError if no coordinator listens.
        """
        if self.problems and not self.urls:
            raise UnavailableError(1, 0, self.problems[0])
        if not self.urls:
            raise BadRequestError(
                "the cluster's Redis port is off; switch it on with `dynamo-ray redis --port"
                f" {DEFAULT_PORT}` or `Cluster.set_redis_port`"
            )
        # Without a user name, redis-cli would send an empty one.
        login = f"://default:{quote(token.strip(), safe='')}@"
        return random.choice(self.urls).replace("://", login, 1)


def redis_status(coordinators: Sequence[Coordinator]) -> RedisStatus:
    """Combine the statuses of all coordinators, including those that do not answer."""
    enabled = [one for one in coordinators if "redis" in one]
    if not enabled:
        return RedisStatus()
    listening = [one for one in enabled if one["redis"]["listening"]]
    return RedisStatus(
        port=(listening or enabled)[0]["redis"]["port"],
        urls=[_url(one) for one in listening],
        connections=sum(one["redis"]["connections"] for one in enabled),
        commands=sum(one["redis"]["commands"] for one in enabled),
        scripts=all(one["redis"]["scripts"] for one in listening or enabled),
        problems=[*_differences(coordinators), *_closed_hosts(coordinators)],
    )


def port_of(coordinator: Coordinator) -> int | None:
    port: int | None = coordinator.get("redis", {}).get("port")
    return port


def host_of(coordinator: Coordinator) -> str:
    return str(coordinator.get("address", "")).rpartition(":")[0].strip("[]")


def in_use_text(host: str, port: int) -> str:
    """Return the error message for a Redis port that another program is using."""
    usual = " (Redis and Ray's head both use it by default)" * (port == DEFAULT_PORT)
    return f"another program uses port {port} of {host}{usual}; end it, or choose another port"


def _url(coordinator: Coordinator) -> str:
    host, redis = host_of(coordinator), coordinator["redis"]
    host = f"[{host}]" if ":" in host else host
    return f"{'rediss' if redis['tls'] else 'redis'}://{host}:{redis['port']}"


def _differences(coordinators: Sequence[Coordinator]) -> Iterator[str]:
    names: dict[int | None, list[str]] = {}
    for one in coordinators:
        if one["state"] == "up":
            names.setdefault(port_of(one), []).append(one["name"])
    if len(names) > 1:
        each = "; ".join(f"{', '.join(who)}: {port or 'off'}" for port, who in names.items())
        yield (
            f"the coordinators have different Redis ports ({each}); if this lasts, check that all"
            " can reach Ray's head"
        )


def _closed_hosts(coordinators: Sequence[Coordinator]) -> Iterator[str]:
    """Yield an error message for each host whose Redis port is configured but not open."""
    by_host: dict[str, list[Coordinator]] = {}
    for one in coordinators:
        by_host.setdefault(host_of(one), []).append(one)
    for host, here in by_host.items():
        reports = [one["redis"] for one in here if "redis" in one]
        if not reports or any(report["listening"] for report in reports):
            continue
        port, why = reports[0]["port"], reports[0]["problem"] or "the port is not open yet"
        if reports[0]["is_taken"]:
            hung = ", ".join(one["name"] for one in here if one["state"] == "silent")
            why = f"{hung} hangs and may hold the port" if hung else in_use_text(host, port)
        yield f"Redis clients cannot connect to {host}: {why}"
