"""The `redis` command, which shows or changes the port for Redis clients."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from dynamo_ray.errors import DynamoError
from dynamo_ray.monitor.formatting import pluralize

from .. import render
from ..attach import attached
from ..cluster.start_options import port_from
from ..confirm import confirmed
from ..connect import connect_args
from ..exits import Exit, UsageError
from ..options import JSON, Change, Target, flag, option

if TYPE_CHECKING:
    from dynamo_ray.add_ons.redis.admin.status import RedisStatus
    from dynamo_ray.cluster.handle import Cluster
    from dynamo_ray.profiles.files import Profile

NO_SCRIPTS = (
    "Lua scripts, which most Redis locks use, are refused: run `pip install lupa` on every"
    " machine, then run `dynamo-ray upgrade --all`"
)


def redis(
    target: Target,
    change: Change,
    port: str | None = option(
        "Switch the Redis port on, move it, or switch it off. Later starts keep the setting.",
        metavar="PORT|off",
    ),
    url: bool = flag("Print one URL for Redis clients, including the password."),
    as_json: bool = JSON,
) -> None:
    """Show where Redis clients can connect, or change the Redis port without a restart.

    Exits with code 9 if the port has a problem.
    """
    from dynamo_ray.cluster.connecting.by_address import status_and_token

    if url and (port or as_json):
        raise UsageError("--url cannot be combined with --port or --json; run it by itself")
    if port is None:
        known, token = status_and_token(connect_args(target))
        name, status = known.name, known.redis
        if url:
            return render.show(status.url_with(token))
    else:
        wanted = port_from(port)
        cluster = attached(target)
        if (changed := set_port(cluster, wanted, change)) is None:
            return None
        name, status = cluster.name, changed
    if as_json:
        render.show_result("redis/1", name=name, **asdict(status))
    else:
        _show(name, status, with_problems=port is None)  # `set_port` has printed them
    if status.problems:
        raise SystemExit(Exit.DEGRADED)


def set_port(cluster: Cluster, port: int | str, change: Change) -> RedisStatus | None:
    """Set the Redis port, asking the user before closing the old one. Return None for --dry-run."""
    before = cluster.set_redis_port(port, dry_run=True)
    plan = f"set the Redis port of cluster {cluster.name} to {port}"
    if before.port not in (None, port):
        connections = pluralize(before.connections, "connection")
        if not confirmed(change, f"{plan}; this closes port {before.port}, with {connections}"):
            return None
    elif change.dry_run:
        render.log(plan)
        return None
    with render.print_logs("dynamo_ray.start"):
        return cluster.set_redis_port(port)


def summary(status: RedisStatus) -> str:
    """Return one line with the Redis port's URLs and its numbers of connections and commands."""
    where = ", ".join(status.urls) or f"port {status.port}, not listening"
    connections = pluralize(status.connections, "connection")
    return f"{where}  {connections}  {pluralize(status.commands, 'command')}"


def show_how_to_connect(name: str, status: RedisStatus) -> None:
    render.log(f"Redis password:  the client token; `dynamo-ray redis -c {name} --url` includes it")
    tls = " --cacert ca.crt" * status.urls[0].startswith("rediss")
    render.log(f'redis-cli:       redis-cli -u "$(dynamo-ray redis -c {name} --url)"{tls}')
    tls = ', ssl_ca_certs="ca.crt"' * bool(tls)
    render.log(f'redis-py:        redis.Redis.from_url(dynamo_ray.redis_url("{name}"){tls})')
    if not status.scripts:
        render.log(NO_SCRIPTS, "yellow")


def _show(name: str, status: RedisStatus, with_problems: bool) -> None:
    if status.port is None:
        render.show(f"the Redis port of {name} is off")
        render.log(f"switch it on with `dynamo-ray redis -c {name} --port 6379`")
        return
    render.show(summary(status))
    for problem in status.problems if with_problems else ():
        render.warn(problem)
    if status.urls:
        show_how_to_connect(name, status)


def status_after_start(profile: Profile) -> RedisStatus:
    from dynamo_ray.add_ons.redis.admin.status import RedisStatus
    from dynamo_ray.cluster.connecting.by_address import status
    from dynamo_ray.cluster.directory import redis_port_in

    with suppress(DynamoError):  # the cluster has started, even if this fails
        if profile.data_dir and redis_port_in(Path(profile.data_dir)):
            return status(profile.addresses, profile.token).redis
    return RedisStatus()
