"""Finds the machine that runs a cluster, if this one only shares its home or its data directory.

The nodes' leases tell. A node whose data is outside the home folder holds a second lease there.
"""

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from dynamo_ray.core.cluster_state import State, advice
from dynamo_ray.core.leases import EXPIRY_S, Holder
from dynamo_ray.errors import ClusterExistsError
from dynamo_ray.process import leases
from dynamo_ray.profiles.files import NODES, home, load_all
from dynamo_ray.profiles.locks import is_locked

_log = logging.getLogger("dynamo_ray.start")


def other_machine(name: str, folder: Path | None = None) -> str:
    """Return the host name of another machine that seems to run the cluster, or "". Never waits.

    `folder` is a data directory to look at, besides those that the home folder records.
    """
    for node, holder in _holders(name, folder):
        if is_locked(node) or (_is_remote(node, holder) and leases.seems_alive(holder)):
            return holder.host
    return ""


def silent_machine(name: str) -> str:
    """Return the host name of another machine on which the cluster is not known to have ended."""
    hosts = (one.host for node, one in _holders(name, None) if _is_remote(node, one))
    return next((one for one in hosts if one != leases.host()), "")


def check_not_elsewhere(name: str, folder: Path | None = None, takes_over: bool = False) -> None:
    """Raise ClusterExistsError if another machine runs the cluster. May wait for leases to expire.

    With `takes_over`, expired leases are removed, so that new nodes need not wait for them again.
    """
    found = [*_holders(name, folder)]
    for node, holder in found:
        if is_locked(node):
            raise ClusterExistsError(runs_on(name, holder.host))
    remote = {node: holder for node, holder in found if _is_remote(node, holder)}
    for host in {one.host for one in remote.values() if leases.seen_for_s(one) < EXPIRY_S}:
        _log.info("waiting up to %d s to see whether machine %s still runs it", EXPIRY_S, host)
    if alive := leases.watch([*remote]):
        raise ClusterExistsError(runs_on(name, alive.host))
    for node in remote if takes_over else ():
        leases.remove_expired(node)


def is_out_of_reach(name: str) -> bool:
    """Return whether only its own machine can manage a cluster, going by its profile."""
    profile = next(load_all(name), None)
    if profile is None or not profile.can_move:
        return True
    return profile.ray_address.startswith(("127.", "localhost:", "[::1]"))


def runs_on(name: str, host: str) -> str:
    return (
        f"cluster {name!r} runs on machine {host}, which shares its folder with this one;"
        f" {advice(name, State.ELSEWHERE)}"
    )


def _is_remote(node: Path, holder: Holder) -> bool:
    return holder.locks != leases.locks_of(node)


def _holders(name: str, folder: Path | None) -> Iterator[tuple[Path, Holder]]:
    recorded = [Path(one.data_dir) for one in load_all(name) if one.data_dir]
    places = folder or home() / "data" / name, *recorded[:1], home() / NODES / name
    for place in dict.fromkeys(places):
        with suppress(OSError):
            for node in sorted(place.iterdir()):
                for holder in leases.holders(node):
                    if holder.machine != leases.machine():
                        yield node, holder
