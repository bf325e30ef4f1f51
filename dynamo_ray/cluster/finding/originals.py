"""Looks for the original of a data directory that is about to start, in case it is a copy.

    what is found                                   what `start` does
    the cluster is still where it started last      makes this directory a cluster of its own
    it is where only a profile says that it ran     refuses, because either may be the original
    its members answer at the remembered addresses  refuses, unless it started last at this path
    nothing, but it may have started elsewhere      leaves the remembered ports free

The members of a copy that passes all this stay apart by their deployment id (wire/deployments.py).
"""

import asyncio
import logging
import os
import secrets
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from dynamo_ray.actors.ports import port_range
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.connecting import run_in_thread
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.finding import in_ray
from dynamo_ray.core.membership.cluster_config import COPY_BYTES, data_id
from dynamo_ray.core.membership.membership import View, view_from
from dynamo_ray.errors import ClusterExistsError, DataDirectoryError
from dynamo_ray.profiles.files import CONFIG_FILE, data_dirs_of, load_profile
from dynamo_ray.storage.ownership import LOCK
from dynamo_ray.wire.errors import RefusalCode, RefusedError, WireError
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import SECRET_BYTES, client_credentials, client_token

ASKED_MEMBERS = 64
FOR_A_COPY = "for an independent copy, restore a backup into a new cluster with another name"
_log = logging.getLogger("dynamo_ray.start")


def keep_apart(
    folder: Path,
    machines: Sequence[str] = ("",),
    do_on: Callable[..., Any] = directory.do_here,
    dry_run: bool = False,
) -> bool:
    """Make sure that the stopped cluster in `folder`, if any, can start without harm to another.

    Returns whether its remembered ports may be another cluster's. `do_on` runs a function on one
    of `machines`. Raises ClusterExistsError or DataDirectoryError if it must not start.
    """
    if (stored := directory.read_stored(folder)) is None:
        return False
    profile = load_profile(stored.config.name)
    if profile and _is_relative(stored, profile.cluster_id, profile.data_dir):
        if in_ray.has_members(profile):  # the name can lead to only one of them
            raise _runs_elsewhere(stored, f"from {profile.data_dir}")
    places = _last_places(stored)
    is_at_home = bool(places) and _is_same(places[0], folder)
    if not is_at_home and (original := next(_originals(stored, places), None)):
        if not (stored.started_in and _is_same(stored.started_in, original)):
            raise DataDirectoryError(
                f"{folder} and {original} hold the same cluster, and neither shows which is the"
                f" original; delete or rename {original} to go on with {folder}, or {FOR_A_COPY}"
            )
        _separate(stored, original, dry_run)
        return True
    view = stored.placement(machines, do_on).view
    # Another release cannot prove which cluster it is, which matters only to a possible copy.
    for address in run_in_thread(_answering(stored, view, or_other_release=not is_at_home)):
        if not is_at_home:
            raise _runs_elsewhere(stored, f"with a member at {address}")
        # Either may be the original, so neither may keep the other from starting.
        _log.warning(
            "cluster %r also runs with a member at %s, from a copy or the original of %s; the two"
            " stay apart, but accept the same tokens until you change the secret of one",
            stored.config.name,
            address,
            folder,
        )
        break
    if not is_at_home and not (places and all(map(_can_see, places))):
        return True
    if not dry_run:
        directory.save_defaults(started_here(stored))
    return False


def started_here(stored: StoredCluster) -> StoredCluster:
    return replace(stored, started_in=os.path.realpath(stored.folder))


def check_is_running_one(folder: Path, cluster_id: str, used: Sequence[Path]) -> None:
    """Raise ClusterExistsError if the cluster that runs from `used` has a copy in `folder`."""
    stored = directory.read_stored(folder)
    if stored and used and all(_is_relative(stored, cluster_id, str(one)) for one in used):
        raise _runs_elsewhere(stored, f"from {used[0]}")


@contextmanager
def leaving_ports(stored: StoredCluster) -> Iterator[None]:
    """Occupy the remembered ports of a cluster on this machine, so that its members take others."""
    records = view_from(directory.views_in(stored.folder)).records.values()
    has_room = not stored.ports or len(port_range(stored.ports)) >= 2 * len(records)
    with ExitStack() as stack:
        for one in records if has_room else ():
            family = socket.AF_INET6 if ":" in one.host else socket.AF_INET
            with suppress(OSError):  # it is in use, or on another machine
                stack.enter_context(socket.create_server((one.host, one.port), family=family))
        yield


def without_redis_port(stored: StoredCluster) -> StoredCluster:
    """Return the cluster without its remembered Redis port, which may be its original's."""
    if stored.redis_port:
        _log.warning(
            "the Redis port stays off, because %s may be a copy whose original uses it; to switch"
            " it on again, run `dynamo-ray redis --port %d`",
            stored.folder,
            stored.redis_port,
        )
    return replace(stored, redis_port=None)


def _last_places(stored: StoredCluster) -> list[str]:
    """Return the directories in which the cluster is known to have started, the surest first."""
    saved = data_dirs_of(stored.config.cluster_id.hex())  # earlier releases noted it only there
    return [one for one in (stored.started_in, *saved) if one]


def _is_same(one: str | Path, other: Path) -> bool:
    with suppress(OSError):
        return os.path.samefile(one, other)
    return False


def _can_see(place: str) -> bool:
    """Return whether this user can tell what a directory holds, or that it does not exist."""
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            (Path(place) / CONFIG_FILE).read_bytes()
    except OSError:
        return False
    return True


def _is_relative(stored: StoredCluster, cluster_id: str, folder: str) -> bool:
    """Return whether a cluster has the same origin as `stored`, but another directory."""
    is_related = cluster_id.startswith(data_id(stored.config.cluster_id).hex())
    return is_related and bool(folder) and not _is_same(folder, stored.folder)


def _originals(stored: StoredCluster, places: Sequence[str]) -> Iterator[Path]:
    for place in places:
        with suppress(DataDirectoryError):
            there = None if _is_same(place, stored.folder) else directory.read_stored(Path(place))
            if there and there.config.cluster_id == stored.config.cluster_id:
                yield there.folder


def _separate(copy: StoredCluster, original: Path, dry_run: bool) -> None:
    """Give a copy an id and a secret of its own."""
    for node in directory.node_folders(copy.folder):
        if _is_same(original / node.name / LOCK, node / LOCK):
            raise DataDirectoryError(
                f"{node} shares its files with {original / node.name} through links; copy the"
                f" files themselves, or to move the cluster, delete {original / CONFIG_FILE}"
            )
    if not dry_run:
        cluster_id = data_id(copy.config.cluster_id) + secrets.token_bytes(COPY_BYTES)
        config, secret = replace(copy.config, cluster_id=cluster_id), os.urandom(SECRET_BYTES)
        directory.write_stored(replace(copy, config=config, secrets=[secret], started_in=""))
    _log.warning(
        "%s is a copy of %s, so it becomes a cluster of its own, with new tokens and ports; to move"
        " the cluster instead, stop it, and move the original's %s into the copy",
        copy.folder,
        original,
        CONFIG_FILE,
    )


async def _answering(stored: StoredCluster, view: View, or_other_release: bool) -> list[str]:
    """Return the addresses in `view` at which a member with the cluster's secret answers."""
    credentials = client_credentials(client_token(stored.secrets[0]), stored.config.cluster_id)
    found = []

    async def ask(host: str, port: int) -> None:
        try:
            (await connect(host, port, credentials)).close()
        except WireError as error:
            code = error.code if isinstance(error, RefusedError) else None
            if not (or_other_release and code is RefusalCode.OTHER_PROTOCOL):
                return
        found.append(f"{host}:{port}")

    records = [*view.nodes().values(), *view.coordinators()][:ASKED_MEMBERS]
    await asyncio.gather(*(ask(one.host, one.port) for one in records))
    return sorted(found)


def _runs_elsewhere(stored: StoredCluster, where: str) -> ClusterExistsError:
    return ClusterExistsError(
        f"cluster {stored.config.name!r} is running already {where}, and {stored.folder} holds a"
        f" copy or the original of its data; stop that cluster first, or {FOR_A_COPY}"
    )
