"""Deletion of a stopped cluster: its data, its secrets, and this machine's record of it.

No other module deletes a node's directory (rule deliberate-deletion).

The nodes' directories are locked first, so the data of a running cluster is never deleted.
CLUSTER.json is deleted last, so that an interrupted deletion can be resumed. That file lists the
machines that still have data, because the membership list is deleted along with the nodes' data.
"""

import errno
import logging
import os
import shutil
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import reduce
from itertools import chain
from pathlib import Path
from typing import Any

from dynamo_ray import actors
from dynamo_ray.actors.calls import identity
from dynamo_ray.actors.disk_names import delete_name
from dynamo_ray.actors.ray_cluster import ray_selection
from dynamo_ray.cluster import directory, set_aside
from dynamo_ray.cluster.directory import StoredCluster, cluster_of, node_folders, read_stored
from dynamo_ray.cluster.finding import on_disks
from dynamo_ray.cluster.finding.choice import choose
from dynamo_ray.cluster.finding.redirection import check_may_manage
from dynamo_ray.cluster.finding.running import clear_abandoned, end_leftover_ray
from dynamo_ray.cluster.finding.signs import Seen, look
from dynamo_ray.core.cluster_state import Act, refusal
from dynamo_ray.core.leases import holders_among
from dynamo_ray.core.membership.cluster_config import data_id
from dynamo_ray.core.membership.membership import View, merge_views, view_from
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.errors import (
    BadRequestError,
    ClusterExistsError,
    ClusterNotFoundError,
    DataDirectoryError,
    steps,
)
from dynamo_ray.profiles.copies import delete_copy
from dynamo_ray.profiles.files import (
    Profile,
    check_name,
    existing_ray,
    forget,
    last_record,
    note_deleted,
    remove_profile,
    user_path,
)
from dynamo_ray.profiles.locks import is_held, starting
from dynamo_ray.profiles.lookup import (
    is_kept,
    missing,
    mount_missing,
    other_cluster,
    unused_default,
)
from dynamo_ray.profiles.other_machines import check_not_elsewhere
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.empty_folders import remove_if_empty
from dynamo_ray.storage.errors import DirectoryInUseError, StorageError
from dynamo_ray.storage.ownership import LOCK
from dynamo_ray.storage.views import read_view

CLOSE_TRIES, CLOSE_S = 40, 0.05
_log = logging.getLogger("dynamo_ray.start")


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
    if folder := half_deleted(name, data_dir):
        with starting(name, name), starting(str(folder), name):
            if half_deleted(name, data_dir):  # it may have been started since
                return _delete_traces(name, folder)
    stopped = _find(name, data_dir, ray_address)
    own_id = stopped.config.cluster_id.hex()
    with starting(name, name), starting(str(stopped.folder), name), steps.reported():
        again = find_stopped(name, data_dir, ray_address)  # it may have been started since
        identity.check(name, [own_id])
        if again.config.cluster_id != stopped.config.cluster_id:
            raise other_cluster(name)
        if stopped.machines:
            _delete_on_machines(stopped, ray_address)
            if stopped.first_machine:  # the emptied nodes are on a disk that has no name any more
                delete_nodes(stopped.folder, stopped.config.cluster_id, [])
        else:
            check_free(stopped.folder)
            names = [node.name for node in node_folders(stopped.folder)]
            delete_nodes(stopped.folder, stopped.config.cluster_id, names)
            if not names and not ray_selection.needs_new_ray(ray_address):
                ray_selection.ensure(ray_address)  # through `ray://`, the nodes are on Ray's head
                actors.placement.do_on(
                    "", _delete_own_nodes, stopped.folder, stopped.config.cluster_id
                )
            elif not names:
                _log.warning(
                    "%s had no nodes; if they ran on another machine, delete that folder there",
                    stopped.folder,
                )
        if not (saved := last_record(name)) or saved.cluster_id in ("", own_id):
            remove_profile(name, ray_goes_on=True)  # a reboot leaves Ray's folder and token
        note_deleted(name, stopped.folder)
        _delete_set_aside(stopped.folder)
        for path in directory.record_files(stopped.folder):
            path.unlink(missing_ok=True)
        _delete_traces(name, stopped.folder)


def half_deleted(name: str, data_dir: str | os.PathLike[str] | None = None) -> Path | None:
    """Return the folder of a cluster whose deletion was interrupted after its last file."""
    check_may_manage()
    with suppress(BadRequestError):
        if (record := last_record(name)) and record.is_deleted and (data_dir or not is_kept(name)):
            folder = Path(record.data_dir)
            is_meant = os.path.realpath(user_path(data_dir or folder)) == os.path.realpath(folder)
            return folder if is_meant and read_stored(folder) is None else None
    return None


def _delete_traces(name: str, folder: Path) -> None:
    with suppress(OSError):  # keep the directory if it contains unrelated files
        remove_if_empty(folder)
    end_leftover_ray(name)
    clear_abandoned()
    if is_kept(name) or mount_missing(name):  # another directory has that name too
        note_deleted(name, folder, is_over=True)
    else:
        forget(name)


def find_stopped(
    name: str, data_dir: str | os.PathLike[str] | None = None, ray_address: str | None = None
) -> StoredCluster:
    """Return a stopped cluster's config, directory and machines.

    Raises ClusterExistsError if the cluster is running, and ClusterNotFoundError if there is none.
    """
    stored = _find(name, data_dir, ray_address)
    if stored.machines and not ray_selection.needs_new_ray(ray_address):
        ray_selection.ensure(ray_address)
    seen = look(name, stored.folder)
    # The directory may be another than the last one, and this machine may never have started it.
    record = seen.record or Profile(name, "", [], "", ray_address=existing_ray(ray_address))
    record = replace(record, cluster_id=stored.config.cluster_id.hex())
    _check_stopped(replace(seen, record=record).confirmed(ray_address))
    return stored


def _check_stopped(seen: Seen) -> None:
    if seen.does.delete is not Act.RUNS:
        raise ClusterExistsError(refusal(seen.name, seen.state))


def _find(
    name: str, data_dir: str | os.PathLike[str] | None, ray_address: str | None
) -> StoredCluster:
    """Return the cluster to delete, unless it is known to run without asking Ray."""
    check_may_manage()
    choice = choose(check_name(name), data_dir=data_dir)
    folder = choice.data_dir().absolute()
    if data_dir is None and (unused := unused_default(name)):
        raise DataDirectoryError(
            f"cluster {name!r} ran last in {folder}, but {unused} holds one of that name too; give"
            " the directory to delete with --data-dir (data_dir=...)"
        )
    check_not_elsewhere(name, folder)
    _check_stopped(look(name, folder))
    stored = read_stored(folder)
    if stored is None and not ray_selection.needs_new_ray(ray_address):
        ray_selection.ensure(ray_address)
        if found := on_disks.find(name, folder):
            stored = on_disks.with_secret(found.stored)
    if stored is None:
        raise ClusterNotFoundError(missing(name, f"there is no cluster {name!r} in {folder}"))
    config = stored.config
    if config.name != name:
        raise DataDirectoryError(
            f"{folder} belongs to cluster {config.name!r}, not to {name!r}; check the cluster's"
            " name and its data directory"
        )
    choice.check_full_access(stored.secrets)
    return stored


def _delete_own_nodes(folder: Path, cluster_id: bytes) -> None:
    if read_stored(folder) is None:  # otherwise they belong to that record, which may be a copy
        check_free(folder)
        delete_nodes(folder, cluster_id, [])


def _delete_on_machines(stopped: StoredCluster, ray_address: str | None) -> None:
    if not ray_selection.is_chosen(ray_address):
        raise BadRequestError(
            f"the data of cluster {stopped.config.name!r} is on the machines"
            f" {', '.join(stopped.machines)} and can be deleted only through Ray; give the address"
            " of the Ray cluster that has these machines, for example in RAY_ADDRESS"
        )
    from dynamo_ray.actors.ray_cluster import attaching

    attaching.attach_ray(ray_address)
    placement = actors.placement
    folder, cluster_id, do_on = stopped.folder, stopped.config.cluster_id, placement.do_on
    placement.forget_disks(str(folder))
    found = placement.named_disks(str(folder)) if stopped.spread else placement.machines()
    views = {one.name: do_on(one.name, own_views, folder, cluster_id) for one in found}
    left = _nodes_by_machine(stopped, views)
    machines = sorted(one for one in left if left[one] is not None or one in views)
    for machine in machines:  # check every machine before deleting anything
        do_on(machine, check_free, folder)
    _save_progress(stopped, left)
    for machine in machines:
        for node in do_on(machine, delete_nodes, folder, cluster_id, left[machine] or []):
            _log.warning("%s on machine %s is kept, as it may be another cluster's", node, machine)
        steps.note("deleted the data on", machine)
        left[machine] = None
        _save_progress(stopped, left)
    for machine in machines if stopped.spread else ():
        do_on(machine, delete_name, folder)


def _nodes_by_machine(
    stopped: StoredCluster, views: Mapping[str, list[Any]]
) -> dict[str, list[str] | None]:
    """Map each machine to the names of the nodes whose data must be deleted from it.

    The value is None if an earlier, interrupted deletion has already cleared that machine.
    """
    nodes: dict[str, list[str]] = {machine: [] for machine in views if views[machine]}
    if (stored := read_stored(stopped.folder)) and stored.deleting:
        return {**nodes, **stored.deleting}
    # The ring knows which of the first machines have left, and which were added.
    view = reduce(merge_views, map(view_from, chain(*views.values())), View())
    for node in placed(stopped.config, view).ring.members:
        nodes.setdefault(node.machine or stopped.first_machine, []).append(node.name)
    return {**nodes}


def _save_progress(stopped: StoredCluster, left: dict[str, list[str] | None]) -> None:
    with suppress(DataDirectoryError):  # a full disk must not prevent a deletion
        if read_stored(stopped.folder) is None:  # it was found on the nodes' disks
            directory.write_stored(stopped)
        directory.keep_deleting(stopped.folder, stopped.config.cluster_id, left)


def own_views(folder: Path, cluster_id: bytes) -> list[Any]:
    """Return the serialised membership view of each of this cluster's nodes in `folder`."""
    own = (node for node in node_folders(folder) if cluster_of(node) == data_id(cluster_id))
    return [(read_view(node) or View()).to_rows() for node in own]


def check_free(folder: Path) -> None:
    if is_held(folder):
        raise ClusterExistsError(f"a node is still running in {folder}; stop its cluster first")


def delete_nodes(folder: Path, cluster_id: bytes, names: Collection[str] = ()) -> list[Path]:
    """Delete a cluster's node directories in `folder`; return the node directories that remain.

    A directory with an unreadable identity file is deleted only if its name is in `names`. Raises
    ClusterExistsError if a directory is in use.
    """
    nodes = [
        node
        for node in node_folders(folder)
        if (found := cluster_of(node)) == data_id(cluster_id)
        or (found is None and node.name in names)
    ]
    with _locked(nodes) as disks:
        for node, disk in zip(nodes, disks, strict=True):
            try:
                _delete_node(node, disk)
            except OSError as error:
                raise DataDirectoryError(
                    f"{error.filename or node} cannot be deleted ({error.strerror or error}); check"
                    " its permissions and the disk, then delete the cluster again"
                ) from error
            steps.note("deleted the data of", node.name)
    _delete_set_aside(folder)
    delete_copy(folder, cluster_id)
    with suppress(OSError):  # CLUSTER.json is still there on the machine that started it
        remove_if_empty(folder)
    return node_folders(folder)


def _delete_set_aside(folder: Path) -> None:
    for place in set_aside.folders_in(folder):
        shutil.rmtree(place, ignore_errors=True)


def _delete_node(node: Path, disk: RealDisk) -> None:
    # The identity goes last, because a repeated deletion finds the directory by it.
    for path in [] if node.is_symlink() else sorted(node.iterdir()):
        disk.check_lease(even_if_full=True)
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif path.name not in (identities.PATH, LOCK) and not holders_among([path.name]):
            path.unlink()
    # NFS and FUSE keep a deleted file under a hidden name, until shortly after it is closed.
    disk.close()
    for _ in range(CLOSE_TRIES):
        try:
            return shutil.rmtree(node)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EBUSY, errno.ENOENT):
                raise
        time.sleep(CLOSE_S)
    shutil.rmtree(node)


@contextmanager
def _locked(nodes: Sequence[Path]) -> Iterator[list[RealDisk]]:
    """Hold each node directory's lock. Raises ClusterExistsError if a running node holds one."""
    disks = []
    with ExitStack() as stack:
        for node in nodes:
            disk = RealDisk(node, create=False)
            disks.append(disk)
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
        yield disks
