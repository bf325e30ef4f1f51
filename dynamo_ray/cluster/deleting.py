"""Deletion of a stopped cluster: its data, its secrets, and this machine's record of it.

The nodes' directories are locked first, so the data of a running cluster is never deleted.
CLUSTER.json, which identifies the cluster, is deleted last, so that an interrupted deletion can be
repeated.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dynamo_ray.actors import ray_selection
from dynamo_ray.actors.disk_names import NAME_FILE
from dynamo_ray.cluster.arguments import wrong_type_text
from dynamo_ray.cluster.directory import do_here, node_folders, read_stored
from dynamo_ray.cluster.running import clear_abandoned, profile_of_running
from dynamo_ray.core.membership.charter import Charter
from dynamo_ray.errors import (
    BadRequestError,
    ClusterExistsError,
    ClusterNotFoundError,
    DataDirectoryError,
    WrongTypeError,
)
from dynamo_ray.profiles import (
    CHARTER_FILE,
    check_name,
    data_dir_to_start,
    forget,
    is_held,
    missing,
    starting,
)
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import DirectoryInUseError, StorageError
from dynamo_ray.storage.ownership import LOCK


@dataclass(frozen=True, slots=True)
class StoppedCluster:
    charter: Charter
    folder: Path
    machines: tuple[str, ...]
    spread: bool = False


def delete_cluster(
    name: str,
    *,
    data_dir: str | os.PathLike[str] | None = None,
    ray_address: str | None = None,
) -> None:
    """Permanently delete a stopped cluster and all its data. Backups are kept.

    Pass `data_dir` if this machine has no record of the cluster's data directory. Data on several
    machines is deleted through Ray, using the current connection, `ray_address` or RAY_ADDRESS.

    Raises ClusterExistsError if the cluster is running, ClusterNotFoundError if it does not exist,
    UnavailableError if a machine does not answer, and DataDirectoryError.
    """
    stopped = find_stopped(name, data_dir)
    with starting(name, name), starting(str(stopped.folder), name):
        find_stopped(name, data_dir)  # it may have been started since
        machines, do_on = _on_machines(stopped, ray_address)
        for machine in machines:  # check every machine before deleting anything
            do_on(machine, check_free, stopped.folder)
        for machine in machines:
            do_on(machine, delete_nodes, stopped.folder, stopped.charter.cluster_id)
        (stopped.folder / CHARTER_FILE).unlink(missing_ok=True)
        if stopped.spread:  # only now, because a repeated deletion finds the disks by their names
            for machine in machines:
                do_on(machine, delete_name, stopped.folder)
        with suppress(OSError):  # keep the directory if it contains unrelated files
            stopped.folder.rmdir()
    clear_abandoned()
    forget(name)


def find_stopped(name: str, data_dir: str | os.PathLike[str] | None = None) -> StoppedCluster:
    """Return a stopped cluster's charter, directory and machines.

    Raises ClusterExistsError if the cluster is running, and ClusterNotFoundError if there is none.
    """
    check_name(name)
    if data_dir is not None and not isinstance(data_dir, str | os.PathLike):
        raise WrongTypeError(wrong_type_text("data_dir", data_dir, "the path of a folder"))
    folder = Path(data_dir_to_start(name) if data_dir is None else data_dir).absolute()
    if is_held(folder) or profile_of_running(name) is not None:
        raise ClusterExistsError(f"cluster {name!r} is running; stop it: `dynamo-ray stop {name}`")
    stored = read_stored(folder)
    if stored is None:
        raise ClusterNotFoundError(missing(name, f"there is no cluster {name!r} in {folder}"))
    charter = stored.charter
    if charter.name != name:
        raise DataDirectoryError(
            f"{folder} belongs to cluster {charter.name!r}, not to {name!r}; check the cluster's"
            " name and its data directory"
        )
    machines = {member.machine for member in charter.members if member.machine}
    return StoppedCluster(charter, folder, tuple(sorted(machines)), stored.spread)


def _on_machines(
    stopped: StoppedCluster, ray_address: str | None
) -> tuple[Sequence[str], Callable[..., Any]]:
    """Return the machines that may have the cluster's files, and a function to run code there."""
    if not stopped.machines:
        return ("",), do_here
    if not ray_selection.is_chosen(ray_address):
        raise BadRequestError(
            f"the data of cluster {stopped.charter.name!r} is on the machines"
            f" {', '.join(stopped.machines)} and can be deleted only through Ray; give the address"
            " of the Ray cluster that has these machines, for example in RAY_ADDRESS"
        )
    from dynamo_ray.actors import fleet, placement

    fleet.attach_ray(ray_address)
    if not stopped.spread:
        return stopped.machines, placement.do_on
    placement.forget_disks(str(stopped.folder))
    present = [
        one.name
        for one in placement.named_disks(str(stopped.folder))
        if not placement.do_on(one.name, is_foreign, stopped.folder, stopped.charter.cluster_id)
    ]
    stored = read_stored(stopped.folder)
    # The ring knows which of the first machines have left, and which were added.
    nodes = stored.placement(present, placement.do_on).ring.members if stored else ()
    return sorted({*present, *(node.machine for node in nodes)}), placement.do_on


def is_foreign(folder: Path, cluster_id: bytes) -> bool:
    """True if `folder` holds nodes of another cluster, and none that is known to be of this one."""
    clusters = set(map(_cluster_of, node_folders(folder))) - {None}
    return bool(clusters) and cluster_id not in clusters


def _cluster_of(node: Path) -> bytes | None:
    """Return the id of a node directory's cluster, or None if its identity cannot be read."""
    disk, identity = RealDisk(node, create=False), None
    with suppress(StorageError):
        identity = identities.load(disk)
    disk.close()
    return None if identity is None else identity.cluster_id


def check_free(folder: Path) -> None:
    if is_held(folder):
        raise ClusterExistsError(f"a node is still running in {folder}; stop its cluster first")


def delete_nodes(folder: Path, cluster_id: bytes) -> None:
    """Delete a cluster's node directories on this machine. Raises ClusterExistsError if in use."""
    # This includes the directories of removed nodes, and those with an unreadable identity.
    nodes = [node for node in node_folders(folder) if _cluster_of(node) in (None, cluster_id)]
    with _locked(nodes):
        for node in nodes:
            try:
                shutil.rmtree(node)
            except OSError as error:
                raise DataDirectoryError(
                    f"{error.filename} cannot be deleted ({error.strerror}); check its permissions"
                    " and the disk, then delete the cluster again"
                ) from error
    with suppress(OSError):  # CLUSTER.json is still there on the machine that started it
        folder.rmdir()


def delete_name(folder: Path) -> None:
    if not node_folders(folder):
        (folder / NAME_FILE).unlink(missing_ok=True)
        with suppress(OSError):
            folder.rmdir()


@contextmanager
def _locked(nodes: Sequence[Path]) -> Iterator[None]:
    """Lock the directories as their nodes would. Raises ClusterExistsError if one is in use."""
    with ExitStack() as stack:
        for node in nodes:
            disk = RealDisk(node, create=False)
            stack.callback(disk.close)
            try:
                disk.lock(LOCK)
            except DirectoryInUseError as error:
                raise ClusterExistsError(
                    f"cannot delete the node directory {node}, because its node is still running"
                    f" ({error}); stop the cluster first"
                ) from error
            except StorageError as error:
                raise DataDirectoryError(str(error)) from error
        yield
