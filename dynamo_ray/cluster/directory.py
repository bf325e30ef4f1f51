"""A cluster's data directory: its settings file CLUSTER.json, and the directories of its nodes."""

import json
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import reduce
from pathlib import Path
from typing import Any

from dynamo_ray import actors
from dynamo_ray.actors.disk_names import NAME_FILE, delete_name, name_in
from dynamo_ray.actors.ray_state import copy_updates
from dynamo_ray.cluster import set_aside
from dynamo_ray.cluster.starting.start_arguments import (
    plain_follow_machines,
    plain_port,
    plain_range,
)
from dynamo_ray.core.autoscaling.setting import AutoscalingSetting
from dynamo_ray.core.membership.cluster_config import (
    FORMAT,
    ClusterConfig,
    ClusterConfigError,
    config_from,
    data_id,
)
from dynamo_ray.core.membership.membership import View, merge_views, view_from
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.core.setting_changes import with_values
from dynamo_ray.errors import DataDirectoryError, parts_of, reword
from dynamo_ray.process.leftovers import is_leftover
from dynamo_ray.profiles import copies, stop_marks
from dynamo_ray.profiles.copies import Content
from dynamo_ray.profiles.files import (
    CONFIG_FILE,
    advice_for,
    load_profile,
    sync_folder,
    write_private,
)
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.empty_folders import remove_if_empty
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.storage.identity import PATH as IDENTITY
from dynamo_ray.storage.ownership import has_records, is_in_use
from dynamo_ray.storage.views import PATH as VIEW
from dynamo_ray.storage.views import read_view

SIZE_KEYS = ("kept_machines", "max_machines", "avoid_spot")
SPREADING_KEYS = ("first_machine", "spreading")
# Releases up to 0.11 kept a second copy of some keys here, because still earlier ones dropped them
# from CLUSTER.json. Reading merges that copy, and the next write deletes it.
KEPT_FILE = f".{CONFIG_FILE}.kept"
UNDO_S = 3.0
_log = logging.getLogger("dynamo_ray.start")


@dataclass(frozen=True, slots=True)
class StoredCluster:
    folder: Path
    config: ClusterConfig
    secrets: list[bytes]
    is_new: bool  # this call of `start` created the cluster
    node_memory: str = ""  # "" means the default (core/node/memory_limit.py)
    encrypt: str = ""  # "" means no encryption (wire/tls/encryption.py)
    redis_port: int | None = None
    spread: bool = False  # its machines are named by their disks, not by Ray labels
    follow_machines: float = 0.0  # seconds until a lost machine is replaced, or 0 for off
    deleting: dict[str, list[str] | None] = field(default_factory=dict)
    """The progress of a deletion: {machine: its nodes to delete, or None if they are deleted}."""
    ports: str = ""  # the range in which members listen, or "" for any port
    kept_machines: int = 0
    max_machines: int = 0
    avoid_spot: bool = False
    started_in: str = ""  # the real path of the directory at its last start, or "" if unknown
    first_machine: str = ""  # the name that its only machine got when it began to spread
    spreading: bool = False  # it has begun to spread from one machine, and has not finished
    founding: bool = False  # its first start has not brought its nodes up

    @property
    def autoscaling(self) -> AutoscalingSetting:
        return AutoscalingSetting(self.follow_machines, *(getattr(self, key) for key in SIZE_KEYS))

    @property
    def machines(self) -> list[str]:
        return sorted({one.machine or self.first_machine for one in self.config.members} - {""})

    def placement(self, machines: Iterable[str], do_on: Callable[..., Any]) -> Placement:
        rows = (
            do_on(machine, views_in, self.folder, self.config.cluster_id) for machine in machines
        )
        found = placed(self.config, reduce(merge_views, map(view_from, rows), View()))
        nodes = (replace(m, machine=m.machine or self.first_machine) for m in found.ring.members)
        return replace(found, ring=replace(found.ring, members=tuple(nodes)))


def views_in(folder: Path, cluster_id: bytes = b"") -> list[Any]:
    """Return the merged view of the nodes in `folder`, without those of another cluster."""
    nodes = [path.parent for path in sorted(folder.glob(f"*/{VIEW}"))]
    own = (one for one in nodes if not cluster_id or cluster_of(one) in (None, data_id(cluster_id)))
    return reduce(merge_views, (read_view(one) or View() for one in own), View()).to_rows()


def remaining_founders(folder: Path, config: ClusterConfig) -> list[Member]:
    """Return the first nodes that have not left. A later node may have a former one's directory."""
    left = view_from(views_in(folder, config.cluster_id)).removals
    return [one for one in config.members if one.node not in left]


def cluster_of(node: Path) -> bytes | None:
    """Return the `data_id` of a node directory's cluster, or None if it cannot be read."""
    with suppress(StorageError), closing(RealDisk(node, create=False)) as disk:
        if identity := identities.load(disk):
            return identity.cluster_id
    return None


def save_defaults(started: StoredCluster) -> None:
    """Save a started cluster's settings in CLUSTER.json, as the defaults for the next start."""
    saved = read_file(started.folder / CONFIG_FILE)
    before, now = ((one.config, one.secrets, _defaults(one)) for one in (saved, started))
    if before != now:
        write_stored(started)
    elif saved.started_in != started.started_in:
        with suppress(DataDirectoryError):  # a cluster must also start on a full disk
            write_stored(started)


def _defaults(cluster: StoredCluster) -> dict[str, Any]:
    names = "node_memory", "encrypt", "redis_port", "follow_machines", "deleting", "ports"
    return {
        name: getattr(cluster, name) for name in (*names, *SIZE_KEYS, *SPREADING_KEYS, "founding")
    }


def keep_config(folder: Path, config: ClusterConfig) -> bool:
    return _keep(folder, config.cluster_id, config=config)


def keep_rate_limits(folder: Path, cluster_id: bytes, values: Mapping[str, int]) -> bool:
    if (stored := _file_or_copy(folder)) is None:
        return False
    settings = with_values(stored.config.settings, values)
    return _keep(folder, cluster_id, config=replace(stored.config, settings=settings))


def keep_node_memory(folder: Path, cluster_id: bytes, node_memory: str) -> bool:
    return _keep(folder, cluster_id, node_memory=node_memory)


def keep_encryption(folder: Path, cluster_id: bytes, encrypt: str) -> bool:
    return _keep(folder, cluster_id, encrypt=encrypt)


def keep_secrets(folder: Path, cluster_id: bytes, secrets: list[bytes]) -> bool:
    is_kept = _keep(folder, cluster_id, secrets=secrets)
    if is_kept and (own := copies.read_copy(folder)) and own.machine:
        # The nodes add their shares too, but the cluster may stop before they do.
        with suppress(OSError), copies.editing(folder, own.content) as copy:
            copy.add_shares(secrets, own.machine)
    return is_kept


def keep_redis_port(folder: Path, cluster_id: bytes, port: int | None) -> bool:
    return _keep(folder, cluster_id, redis_port=port)


def keep_machines(folder: Path, cluster_id: bytes, setting: Mapping[str, Any]) -> bool:
    return _keep(folder, cluster_id, **setting)


def keep_deleting(folder: Path, cluster_id: bytes, left: dict[str, list[str] | None]) -> bool:
    return _keep(folder, cluster_id, deleting=left)


def save_anywhere(folders: Iterable[Path], keep: Callable[..., bool], *args: Any) -> str:
    """Save a setting in CLUSTER.json and its copies, on all machines. Return an error or "".

    `folders` are the possible data directories. `keep(folder, *args)` writes the setting, and
    returns whether the cluster is there; it is called locally, then on all Ray nodes.
    """
    why, began_ms = "it is on no Ray node", time.time_ns() // 1_000_000
    for folder in sorted(folders):
        here = None
        try:
            here = saved_after(folder, keep, *args)
        except DataDirectoryError as error:
            why = parts_of(error)[0]
        if here and not here.has_machines:
            return ""
        do_on_each = actors.placement.do_on_each
        found = [one for one in (here, *do_on_each(saved_after, folder, keep, *args)) if one]
        if found and (last := latest(found)).has_machines:
            update_copies(folder, last.content, max(last.version + 1, began_ms))
        if found:
            return ""
    return why


@dataclass(frozen=True, slots=True)
class Saved:
    """The settings on one machine, without secrets, from CLUSTER.json or from its copy."""

    content: Content
    version: int
    is_file: bool

    @property
    def has_machines(self) -> bool:
        content = self.content
        return bool(content.get("spread")) or any(one["machine"] for one in content["members"])


def latest(found: Iterable[Saved]) -> Saved:
    # The file wins a tie, because a person may have changed it since.
    return max(found, key=lambda one: (one.version, one.is_file, one.content.get("revision", 0)))


def saved_in(folder: Path) -> Saved | None:
    """Return the later of a data directory's CLUSTER.json and its copy, or None without both."""
    stored, copy = read_stored(folder), copies.read_copy(folder)
    if stored is None:
        return Saved(copy.content, copy.version, False) if copy else None
    content = content_for_copy(stored)
    if copy is None or copy.content["cluster_id"] != content["cluster_id"]:
        return Saved(content, 0, True)
    is_file = copy.file_version == copy.version and not copy.outdates(content["secret_ids"])
    return Saved(content if is_file else copy.content, copy.version, is_file)


def saved_after(folder: Path, keep: Callable[..., bool], *args: Any) -> Saved | None:
    return saved_in(folder) if keep(folder, *args) else None


def update_copies(folder: Path, content: Content, version: int) -> None:
    """Save a new version of the copies: at once where Ray answers, and elsewhere by the nodes."""
    update_copy(folder, content, version)
    actors.placement.do_on_each(update_copy, folder, content, version)
    copy_updates.publish(content, version)


def update_copy(folder: Path, content: Content, version: int) -> None:
    with suppress(OSError, DataDirectoryError):  # a cluster must also start on a full disk
        if (saved := saved_in(folder)) and saved.content["cluster_id"] == content["cluster_id"]:
            with copies.editing(folder, content) as copy:
                copy.learn(content, version)
                if (stored := read_stored(folder)) and content_for_copy(stored) == content:
                    copy.file_version = max(copy.file_version, version)


def keep_all(folder: Path, cluster_id: bytes) -> bool:
    """Change nothing. With this, `save_anywhere` only brings the copies up to date."""
    return _keep(folder, cluster_id)


def _file_or_copy(folder: Path) -> StoredCluster | None:
    saved = saved_in(folder)
    return from_copy(folder, saved.content) if saved else None


def from_copy(folder: Path, content: Content) -> StoredCluster:
    """Return the cluster that a copy describes. It has no secrets."""
    return read_file(folder / copies.COPY_FILE, given={**content, "secrets": []})


def content_for_copy(cluster: StoredCluster) -> Content:
    return copies.without_secrets(_content(cluster), cluster.secrets)


def folders_of(cluster: str, statuses: Mapping[str, Mapping[str, Any]]) -> set[Path]:
    """Return the cluster's data directory paths, from the nodes' statuses and the local profile."""
    profile = load_profile(cluster)
    saved = [Path(profile.data_dir)] if profile and profile.data_dir else []
    return {*actors.fleet.polling.data_dirs(statuses), *saved}


def _keep(folder: Path, cluster_id: bytes, **defaults: Any) -> bool:
    """Overwrite settings in `folder`/CLUSTER.json, or in a later copy, with the keyword arguments.

    Other settings are kept. Returns False, without writing, if `folder` does not hold this cluster.
    """
    saved = saved_in(folder)
    if saved is None or saved.content["cluster_id"] != cluster_id.hex():
        return False
    if stored := read_stored(folder):
        save_defaults(replace(stored, **defaults))
    if not saved.is_file:
        with _writing(folder / copies.COPY_FILE), copies.editing(folder, saved.content) as copy:
            content = content_for_copy(replace(from_copy(folder, copy.content), **defaults))
            ids = content["secret_ids"] or copy.content["secret_ids"]
            copy.change(content | {"secret_ids": ids})
    return True


def read_stored(folder: Path, name: str = "") -> StoredCluster | None:
    """Return the cluster settings and secrets saved in `folder`, or None if there are none."""
    path = folder / CONFIG_FILE
    return read_file(path, name) if _exists(path) else None


def encryption_in(folder: Path) -> str:
    stored = read_stored(folder)
    return "" if stored is None else stored.encrypt


def redis_port_in(folder: Path) -> int | None:
    stored = read_stored(folder)
    return None if stored is None else stored.redis_port


def do_here(machine: str, function: Callable[..., Any], *args: Any) -> Any:
    return function(*args)


def undo(created: StoredCluster, do_on: Callable[..., Any] = do_here) -> None:
    """Set aside the files of a new cluster that failed to start, so that it can be created again.

    Does nothing if a node is running or has accepted a write, or if its directory belongs to
    another cluster. `do_on` runs a function remotely.
    """
    if not created.is_new or (places := _set_aside_unused(created, do_on)) is None:
        return
    if record := record_files(created.folder):
        _withdraw(record, places)
    for machine in created.machines if created.spread else ():
        do_on(machine, delete_name, created.folder.absolute())


def _withdraw(record: Sequence[Path], places: Sequence[Path]) -> None:
    """Take back the files that describe a new cluster, whose nodes were moved to `places`."""
    if places:
        here = set_aside.folders_in(record[0].parent.absolute())
        into = set_aside.move(record, next((one for one in places if one in here), None))
        _log.warning("the cluster was not created, and its %s is now in %s", CONFIG_FILE, into)
    else:  # this call has written them, and no node has used them
        for path in record:
            path.unlink(missing_ok=True)


def founded_anew(stored: StoredCluster, do_on: Callable[..., Any] = do_here) -> StoredCluster:
    """Return a cluster as new if its first start was interrupted, and set aside what that has left.

    Its nodes would otherwise take their empty directories for lost data. A cluster that has data or
    has been in use is returned unchanged.
    """
    if stored.is_new or not stored.founding:
        return stored
    # The mark alone proves nothing: earlier releases have left it on clusters that were in use.
    view = stored.placement(stored.machines or [""], do_on).view
    has_new_nodes = view.nodes().keys() - {one.node for one in stored.config.members}
    if view.coordinators() or has_new_nodes or view.slots or view.removals:
        return stored
    return replace(stored, is_new=_set_aside_unused(stored, do_on) is not None)


def note_founded(started: StoredCluster) -> StoredCluster:
    """Record durably that a new cluster's nodes are up, and may have data from now on."""
    if started.founding:
        save_defaults(replace(read_file(started.folder / CONFIG_FILE), founding=False))
    return replace(started, founding=False)


def note_in_use(folders: Iterable[Path], cluster_id: bytes) -> None:
    """Clear the mark of an unfinished first start from a running cluster that gets coordinators."""
    # If this fails, the next start still sees the coordinators in the nodes' views.
    save_anywhere(folders, keep_machines, cluster_id, {"founding": False})


def _set_aside_unused(cluster: StoredCluster, do_on: Callable[..., Any]) -> list[Path] | None:
    """Set the first nodes' directories aside, and return where to; or None if any `are_kept`."""
    folders: dict[str, list[Path]] = {}
    for member in cluster.config.members:
        folders.setdefault(member.machine, []).append(cluster.folder.absolute() / member.name)
    own = cluster.config.cluster_id
    if any(do_on(machine, are_kept, nodes, own) for machine, nodes in folders.items()):
        return None
    places = []
    for machine, nodes in folders.items():
        if place := do_on(machine, set_nodes_aside, nodes):
            places.append(place)
            _log.warning(
                "what an unfinished first start has left is set aside in %s%s; no key was found"
                " there, so you can delete that folder",
                place,
                f" on machine {machine}" if machine else "",
            )
    return places


def record_files(folder: Path) -> list[Path]:
    """Return the files in `folder` that describe its cluster, with CLUSTER.json last."""
    # An interrupted `write_private` leaves a temporary file, which may hold the secret.
    names = copies.COPY_FILE, KEPT_FILE, stop_marks.FILE, CONFIG_FILE
    left = [path for name in names for path in folder.glob(f".{name}.{'[a-z0-9_]' * 8}")]
    return [*left, *filter(os.path.lexists, (folder / name for name in names))]


def are_kept(nodes: Sequence[Path], cluster_id: bytes) -> bool:
    """Return whether any of these directories is another cluster's, is in use, or has data.

    The cluster's other nodes beside them count too, because they may have taken over all data.
    """
    own = data_id(cluster_id)
    if any(cluster_of(n) != own for n in nodes if (n / IDENTITY).exists()):
        return True
    beside = (n for n in node_folders(nodes[0].parent) if cluster_of(n) == own)
    every = sorted({*nodes, *beside})
    return _are_in_use(every) or any(map(has_records, every))


def is_running(folder: Path) -> bool:
    """Return whether nodes are running in `folder`, waiting briefly for any that are exiting."""
    return _are_in_use(node_folders(folder))


def node_folders(folder: Path) -> list[Path]:
    return sorted(path.parent for path in folder.glob(f"*/{IDENTITY}"))


def _are_in_use(nodes: Sequence[Path]) -> bool:
    deadline = time.monotonic() + UNDO_S  # give exiting processes time to release their locks
    while (in_use := any(map(is_in_use, nodes))) and time.monotonic() < deadline:
        time.sleep(0.05)
    return in_use


def set_nodes_aside(nodes: Sequence[Path]) -> Path | None:
    """Move unused nodes' directories into a new folder beside them. Return that, if any has files.

    This machine's copy of CLUSTER.json goes with the last node.
    """
    folder = nodes[0].parent
    # A link or a mount point is the user's choice of a disk. A node can start from what is there.
    movable = [one for one in nodes if not (one.is_symlink() or os.path.ismount(one))]
    for node in movable:
        with suppress(OSError):  # it is not empty
            node.rmdir()
    copy = [folder / copies.COPY_FILE] if {*node_folders(folder)} <= {*movable} else []
    if paths := [one for one in (*movable, *copy) if one.exists()]:
        return set_aside.move(paths)
    with suppress(OSError):  # not empty, for example because of CLUSTER.json
        remove_if_empty(folder)
    return None


def _exists(path: Path) -> bool:
    try:
        return path.exists()
    except OSError as error:
        raise DataDirectoryError(
            f"{path} cannot be read ({error.strerror}); check the permissions of the data directory"
        ) from error


def holds_other_files(folder: Path) -> bool:
    if not folder.is_dir():
        return False
    try:
        # Ignore temporary files from a concurrent attempt to write CLUSTER.json.
        names = {file.name for file in folder.iterdir() if not is_leftover(file.name)}
        names -= {NAME_FILE, "lost+found"}  # a new ext4 volume has that folder
        is_empty = all(name.startswith((f".{CONFIG_FILE}.", set_aside.PREFIX)) for name in names)
    except OSError as error:
        raise DataDirectoryError(
            f"the data directory {folder} cannot be read ({error.strerror}); {advice_for(error)}"
        ) from error
    return not is_empty and not _exists(folder / CONFIG_FILE)


def _content(cluster: StoredCluster) -> Content:
    return {
        **cluster.config.to_dict(),
        "secrets": [secret.hex() for secret in cluster.secrets],
        **{name: value for name, value in _defaults(cluster).items() if value},
        **({"started_in": cluster.started_in} if cluster.started_in else {}),
        **({"spread": True} if cluster.spread else {}),
    }


def write_stored(cluster: StoredCluster, overwrite: bool = True) -> bool:
    """Write CLUSTER.json durably. Return False if it exists and `overwrite` is false."""
    content, path = _content(cluster), cluster.folder / CONFIG_FILE
    with _writing(path):
        is_written = write_private(path, json.dumps(content, indent=1), overwrite)
        if is_written and (kept := cluster.folder / KEPT_FILE).exists():
            sync_folder(cluster.folder)  # or a power cut could keep the deletion without the write
            kept.unlink(missing_ok=True)
        sync_folder(cluster.folder)
    return is_written


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        why = f"{path} cannot be written ({error.strerror})"
        advice = "check the permissions and free space of the data directory"
        raise reword(DataDirectoryError(), why, advice) from error


def read_file(path: Path, name: str = "", given: Content | None = None) -> StoredCluster:
    """Read the settings file at `path`, or parse `given` as its content."""
    try:
        content = given or json.loads(path.read_text())
        version = content["format"]
        if isinstance(version, int) and version > FORMAT:
            raise DataDirectoryError(
                f"{path} was written in format {version}, but this release reads only up to"
                f" {FORMAT}; start the cluster with a newer release"
            )
        config, known = config_from(content), [*map(bytes.fromhex, content["secrets"])]
        if name and config.name != name:
            raise DataDirectoryError(
                f"{path.parent} belongs to cluster {config.name!r}; choose another data directory"
            )
        memory, encrypt = str(content.get("node_memory", "")), str(content.get("encrypt", ""))
        port = plain_port(content.get("redis_port"))
        with suppress(OSError, ValueError, KeyError, TypeError):  # the copy is optional
            kept = json.loads((path.parent / KEPT_FILE).read_text())
            content = given or kept[config.cluster_id.hex()] | content
        machines = {member.machine for member in config.members} - {""}
        spread = bool(content.get("spread") or (machines and name_in(path.parent) in machines))
        follow = plain_follow_machines(content.get("follow_machines")) or 0.0
        deleting = dict(content.get("deleting", {}))
        ports = plain_range(content.get("ports", ""))
        stored = StoredCluster(
            path.parent,
            config,
            known,
            False,
            memory,
            encrypt,
            port,
            spread,
            follow,
            deleting,
            ports,
        )
        stored = replace(stored, started_in=str(content.get("started_in", "")))
        stored = replace(stored, founding=bool(content.get("founding")))
        first, spreading = str(content.get("first_machine", "")), bool(content.get("spreading"))
        if spread and not (machines or first):  # release 0.7 has rewritten the file
            first = name_in(path.parent) or "unnamed"
        stored = replace(stored, first_machine=first, spreading=spreading)
        kept, most, avoid_spot = (int(content.get(key, 0)) for key in SIZE_KEYS)
        return replace(stored, kept_machines=kept, max_machines=most, avoid_spot=bool(avoid_spot))
    except DataDirectoryError:
        raise
    except (OSError, ValueError, KeyError, TypeError, ClusterConfigError) as error:
        advice = "restore it from a copy, or choose another data directory"
        if isinstance(error, OSError) and not isinstance(error, FileNotFoundError):
            advice = advice_for(error)
        why = f"the cluster's settings file {path} cannot be read ({error})"
        raise reword(DataDirectoryError(), why, advice) from error
