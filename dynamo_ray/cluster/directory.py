"""A cluster's data directory, which is created at the first start and checked at later ones."""

from __future__ import annotations

import errno
import json
import logging
import os
import secrets
import shutil
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import reduce
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from dynamo_ray.actors.disk_names import NAME_FILE, RESTORE_SPREAD, delete_name, name_in
from dynamo_ray.cluster.arguments import (
    plain_dict,
    plain_list,
    plain_number,
    plain_text,
    whole_number,
    wrong_type_text,
)
from dynamo_ray.core.membership.cluster_config import (
    FORMAT,
    ClusterConfig,
    ClusterConfigError,
    config_from,
)
from dynamo_ray.core.membership.following import REPLACE_AFTER_S
from dynamo_ray.core.membership.machines import (
    CORES,
    MACHINE,
    ZONE,
    Machine,
    assign_machines,
    local_node_count,
    partitions_for,
    zone_from,
)
from dynamo_ray.core.membership.membership import View, merge_views, view_from
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.core.setting_changes import (
    FIXED,
    changed,
    differences,
    flat,
    weakenings,
    with_values,
)
from dynamo_ray.core.settings import Settings, SettingsError
from dynamo_ray.errors import (
    BadRequestError,
    ClusterExistsError,
    DataDirectoryError,
    WrongTypeError,
)
from dynamo_ray.profiles.files import CONFIG_FILE, load_profile, write_private
from dynamo_ray.server.host import MemoryBudget, cores
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.storage.identity import PATH as IDENTITY
from dynamo_ray.storage.ownership import check_ownership, has_records, is_in_use
from dynamo_ray.storage.views import PATH as VIEW
from dynamo_ray.storage.views import read_view
from dynamo_ray.wire.certificates import RAY
from dynamo_ray.wire.encryption import SECRET, check_method
from dynamo_ray.wire.errors import CertificateError
from dynamo_ray.wire.keys import SECRET_BYTES

# A second copy of the keys that older releases drop when they rewrite CLUSTER.json. With this name,
# they still regard the directory as empty after they have deleted the cluster.
KEPT_FILE, KEPT_KEYS = f".{CONFIG_FILE}.kept", ("spread", "follow_machines")
NODES = 5
UNDO_S = 3.0
MIN_MEMORY = 128 * 2**20
OFF = "off"
ENCRYPTIONS = f'"{SECRET}", "{RAY}", "{OFF}", or the path of a folder with certificates'
MIN_REPLACE_S, MAX_REPLACE_S = 10, 30 * 86_400
CANNOT_FOLLOW = (
    "a cluster on one machine cannot follow Ray's machines; create it with --spread in a Ray"
    " cluster of several machines, or omit --follow-machines"
)
PORTS = f'a number from 1 to 65535, or "{OFF}"'
_log = logging.getLogger("dynamo_ray.start")


@dataclass(frozen=True, slots=True)
class StartArguments:
    settings: dict[str, Any]
    nodes: int | None
    zones: Sequence[str]
    weights: Sequence[float]
    machines: Sequence[Machine] = ()
    node_memory: str = ""
    nodes_per_machine: int | str | None = None
    encrypt: str = ""
    redis_port: int | str | None = None  # a number, OFF, or None if it was not given
    spread: bool = False
    follow_machines: float | None = (
        None  # seconds until a replacement, 0 for off, None if not given
    )

    def plain(self) -> StartArguments:
        """Validate these arguments of `start`, and return a copy that uses only built-in types."""
        check_memory(self.node_memory)
        check_encrypt(self.encrypt)
        nodes = None if self.nodes is None else whole_number("nodes", self.nodes)
        return replace(
            self,
            settings=plain_settings(self.settings),
            nodes=nodes,
            zones=plain_list("zones", self.zones, 'a list of names, as ["a", "b"]', plain_text),
            weights=plain_list("weights", self.weights, "a list of numbers", plain_number),
            nodes_per_machine=self._plain_nodes_per_machine(),
            redis_port=None if self.redis_port is None else plain_port(self.redis_port) or OFF,
            follow_machines=plain_following(self.follow_machines),
        )

    def _plain_nodes_per_machine(self) -> int | str | None:
        given = self.nodes_per_machine
        if given is None or (isinstance(given, str) and given == CORES):
            return given
        if self.nodes is not None:
            raise SettingsError("nodes and nodes_per_machine cannot be combined; give only one")
        count = whole_number("nodes_per_machine", given, f"a whole number, or {CORES!r}")
        if count < 1:
            raise SettingsError(f"nodes_per_machine is {count}; give at least 1")
        return count

    @property
    def copies(self) -> int:
        usual = Settings().n
        nodes = usual if self.nodes is None else max(1, self.nodes)
        return int(self.settings.get("n", min(usual, nodes)))

    def config(self, name: str) -> ClusterConfig:
        """Build a new cluster's charter from these arguments. Raises SettingsError if invalid."""
        usual, copies = Settings(), self.copies
        quorums = {"n": copies, "r": min(usual.r, copies), "w": min(usual.w, copies)}
        settings = with_values(usual, quorums | self.settings)
        if self.machines and "partitions" not in self.settings:
            partitions = partitions_for(self.nodes or 1, settings.partitions, len(self.machines))
            settings = replace(settings, partitions=partitions)
        most = settings.partitions * settings.n
        for what, given in (("nodes", self.nodes), ("nodes_per_machine", self.nodes_per_machine)):
            if isinstance(given, int) and given > most:
                raise SettingsError(
                    f"{what} is {given:,}, but there are only {most} partition copies to"
                    f" distribute ({settings.partitions} partitions times n={settings.n}), so some"
                    " nodes would hold no data; use fewer nodes or more partitions"
                )
        places = self._places(settings.n)
        count = len(places)
        per_machine = "" if self.nodes_per_machine is None else str(self.nodes_per_machine)
        if "partitions" not in self.settings:
            settings = replace(settings, partitions=partitions_for(count, settings.partitions))
        if self.weights and len(self.weights) != count:
            raise SettingsError(
                f"there are {len(self.weights)} weights for {count} nodes; give one per node"
            )
        members = tuple(
            Member(os.urandom(8), f"n{i}", zone, weight, machine)
            for i, ((zone, machine), weight) in enumerate(
                zip(places, self.weights or [1] * count, strict=True), 1
            )
        )
        return ClusterConfig(os.urandom(16), name, settings, members, per_machine)

    def _places(self, copies: int) -> list[tuple[str, str]]:
        """Return (zone, machine) for each node. Raises SettingsError if there are too few nodes."""
        if self.follow_machines and not (self.machines or self.spread):
            raise SettingsError(CANNOT_FOLLOW)
        if self.spread and len(self.machines) < copies:
            raise SettingsError(
                f"each key needs n={copies} copies on separate machines, but --spread found"
                f" {len(self.machines)} with a disk of its own; give the address of a Ray cluster"
                " with more machines (--ray-address), lower n, or omit --spread"
            )
        if self.machines:
            if self.zones:
                raise SettingsError(
                    f"the zones option cannot be used when Ray nodes have the label {MACHINE}, or"
                    f" with --spread; omit it, and set the label {ZONE} on each Ray node instead"
                )
            machines = assign_machines(
                self.machines, self.nodes, copies, self.nodes_per_machine or 1
            )
            return [(machine.zone, machine.name) for machine in machines]
        count = NODES if self.nodes is None else self.nodes
        if self.nodes_per_machine is not None:
            count = local_node_count(cores(), copies, self.nodes_per_machine)
        if count < copies:
            raise SettingsError(
                f"n is {copies} (copies per key), but there are only {count} nodes; use more nodes"
                " or a smaller n"
            )
        return [(zone, "") for zone in self._zones(count)]

    def check(self, config: ClusterConfig) -> None:
        """Raise SettingsError if an argument differs from the charter of a running cluster."""
        self._check_fixed(config)
        changes = differences(config.settings, changed(config.settings, self.settings))
        for name in sorted(changes.keys() & flat(self.settings).keys()):
            actual, given = changes[name]
            raise SettingsError(
                f"cluster {config.name!r} runs with {name}={actual}, not {given}; omit the option,"
                f" or change it without downtime: `dynamo-ray settings {name}={given}`"
            )

    def applied_to(self, config: ClusterConfig) -> ClusterConfig:
        """Return the charter with which a stopped cluster starts. Raises SettingsError."""
        self._check_fixed(config)
        settings = changed(config.settings, self.settings)
        # The arguments may come from a script that is older than the last change.
        if weaker := "; ".join(weakenings(config.settings, settings)):
            raise SettingsError(
                f"{weaker}; start cluster {config.name!r} without that option, and if you do want"
                " the change, make it with `dynamo-ray settings --force`"
            )
        return config.with_settings(settings)

    def _check_fixed(self, config: ClusterConfig) -> None:
        if self.follow_machines:
            check_can_follow(config)
        if self.spread and not any(member.machine for member in config.members):
            raise SettingsError(
                f"cluster {config.name!r} was created on one machine, and this cannot be changed;"
                " omit --spread, or restore a backup into a new cluster"
            )
        for what, given, actual in self._pairs(config):
            if given != actual:
                raise SettingsError(
                    f"cluster {config.name!r} was created with {what}={actual}, not {given}, and"
                    " this cannot be changed; omit the option, or create another cluster"
                )

    def _pairs(self, config: ClusterConfig) -> Iterator[tuple[str, Any, Any]]:
        members = config.members
        if self.nodes is not None:
            yield "nodes", self.nodes, len(members)
        per_machine = str(self.nodes_per_machine or "")
        if per_machine not in ("", config.nodes_per_machine):  # "cores" was resolved at creation
            counts = sorted({*Counter(member.machine for member in members).values()})
            yield "nodes_per_machine", per_machine, " and ".join(map(str, counts))
        if self.zones:
            yield "zones", self._zones(len(members)), [member.zone.strip() for member in members]
        if self.weights:
            yield "weights", list(self.weights), [member.weight for member in members]
        for name, given in self.settings.items():
            if name in FIXED:
                yield name, given, getattr(config.settings, name)

    def encrypted(self, before: str) -> str:
        return encryption_mode(self.encrypt) if self.encrypt else before

    def redis(self, before: int | None) -> int | None:
        """Return the Redis port to start with (None for off); `before` is that of the last run."""
        return before if self.redis_port is None else plain_port(self.redis_port)

    def check_running(self, name: str, node_memory: str, encrypt: str = "") -> None:
        """Raise SettingsError if these arguments of `start` conflict with the running cluster.

        `node_memory` and `encrypt` are the settings with which the cluster `name` is running.
        """
        if self.encrypted(encrypt) != encrypt:
            raise SettingsError(
                f"cluster {name!r} runs with encrypt={encrypt or OFF}, not {self.encrypt}; stop it"
                " and start it with the new value, or switch without downtime: `dynamo-ray upgrade"
                f" --encrypt {self.encrypt}`"
            )
        if self.node_memory not in ("", node_memory):
            raise SettingsError(
                f"cluster {name!r} runs with node_memory={node_memory or 'its default'}, not"
                f" {self.node_memory}; stop it, and start it with the new value"
            )

    def _zones(self, count: int) -> list[str]:
        try:
            zones = list(map(zone_from, self.zones or [""]))
        except ValueError as error:
            raise SettingsError(str(error)) from error
        return [zones[i % len(zones)] for i in range(count)]


@dataclass(frozen=True, slots=True)
class StoredCluster:
    folder: Path
    config: ClusterConfig
    secrets: list[bytes]
    is_new: bool  # this call of `start` created the cluster
    node_memory: str = ""  # "" means the default (server/host.py)
    encrypt: str = ""  # "" means no encryption (wire/encryption.py)
    redis_port: int | None = None
    spread: bool = False  # its machines are named by their disks, not by Ray labels
    follow_machines: float = 0.0  # seconds until a lost machine is replaced, or 0 for off
    deleting: dict[str, list[str] | None] = field(default_factory=dict)
    """Once a deletion has begun: the ring's nodes on each machine, or None where it is done."""

    def placement(self, machines: Iterable[str], do_on: Callable[..., Any]) -> Placement:
        views = (view_from(do_on(machine, views_in, self.folder)) for machine in machines)
        return placed(self.config, reduce(merge_views, views, View()))


def check_encrypt(given: str) -> None:
    """Raise SettingsError or WrongTypeError unless `given` is an encryption mode or a path."""
    if not isinstance(given, str):
        raise WrongTypeError(wrong_type_text("encrypt", given, ENCRYPTIONS))
    if given not in ("", OFF, SECRET, RAY) and os.sep not in given:
        raise SettingsError(
            f"encrypt is {given!r}, which is not an encryption mode; give {ENCRYPTIONS}"
        )


def encryption_mode(given: str) -> str:
    if os.sep in given:
        return os.path.abspath(os.path.expanduser(given))
    return "" if given == OFF else given


def plain_port(given: int | str | None) -> int | None:
    """Validate the Redis port `given`, and return it as an int, or None for off."""
    if given is None or (isinstance(given, str) and given == OFF):
        return None
    port = whole_number("redis_port", given, PORTS)
    if not 0 < port < 65_536:
        raise SettingsError(f"redis_port is {port}; give {PORTS}")
    return port


def plain_following(given: object) -> float | None:
    """Validate `follow_machines`, and return it as seconds until a replacement, or 0 for off."""
    if given is None or isinstance(given, bool):
        return None if given is None else REPLACE_AFTER_S * given
    seconds = float(plain_number("follow_machines", given))
    if seconds and not MIN_REPLACE_S <= seconds <= MAX_REPLACE_S:
        raise SettingsError(
            f"follow_machines is {seconds:g}; give {MIN_REPLACE_S} to {MAX_REPLACE_S:,} seconds"
        )
    return seconds


def check_can_follow(config: ClusterConfig) -> None:
    if not any(member.machine for member in config.members):
        raise SettingsError(CANNOT_FOLLOW)


def secret_with_redis(advice: str) -> SettingsError:
    """Return the error for a Redis port together with encrypt="secret", ending with `advice`."""
    return SettingsError(
        f"a Redis port cannot be combined with encrypt={SECRET}, because Redis clients need"
        f" certificates for TLS; {advice}"
    )


def check_memory(given: str) -> None:
    """Raise SettingsError or WrongTypeError unless `given` is a valid `node_memory` setting."""
    if not isinstance(given, str):
        raise WrongTypeError(wrong_type_text("node_memory", given, 'text, as "2GB" or "50%"'))
    if not given:
        return
    try:
        bound = MemoryBudget(given).bound(1)
    except ValueError as error:
        raise SettingsError(str(error)) from error
    if 0 < bound < MIN_MEMORY:
        raise SettingsError(
            f"a node's memory must be at least {MIN_MEMORY >> 20} MiB, because an empty node"
            f" already uses about 100 MB; raise node_memory, which is {given!r}"
        )


def plain_settings(given: dict[str, Any]) -> dict[str, Any]:
    """Convert settings to built-in types. Raises SettingsError if one has the wrong type."""
    return {name: _plain_setting(name, value) for name, value in given.items()}


def _plain_setting(name: str, given: Any) -> Any:
    try:
        if name not in ("limits", "times"):
            return (plain_text if name == "durability" else whole_number)(name, given)
        number = whole_number if name == "limits" else plain_number
        parts = plain_dict(name, given)
        return {part: number(f"{name}[{part!r}]", one) for part, one in parts.items()}
    except WrongTypeError as error:
        raise SettingsError(str(error)) from error


def views_in(folder: Path) -> list[Any]:
    paths = sorted(folder.glob(f"*/{VIEW}"))
    return reduce(merge_views, (read_view(p.parent) or View() for p in paths), View()).to_rows()


def check_start(folder: Path, name: str, arguments: StartArguments) -> ClusterConfig | None:
    """Check that a cluster can start in `folder`. Return its charter, or None if it would be new.

    Changes nothing. Raises SettingsError or DataDirectoryError if it cannot start.
    """
    stored = read_stored(folder, name)
    encrypt, port = (stored.encrypt, stored.redis_port) if stored else ("", None)
    if arguments.encrypted(encrypt) == SECRET and arguments.redis(port):
        raise secret_with_redis(f"use --encrypt DIR, or --redis-port {OFF}")
    if stored is None:
        if folder.exists() and not folder.is_dir():
            raise DataDirectoryError(f"{folder} is not a directory; choose another data directory")
        if _holds_other_files(folder):
            raise DataDirectoryError(
                f"{folder} is not empty and holds no {CONFIG_FILE}, so it is not a cluster's"
                " directory; choose another data directory"
            )
        arguments.config(name)
        return None
    config = arguments.applied_to(stored.config)
    for member in config.members:
        try:
            check_ownership(
                folder / member.name, config.cluster_id, member.node, config.settings.partitions
            )
        except (StorageError, OSError) as error:
            raise DataDirectoryError(str(error)) from error
    return config


def check_writable(folder: Path) -> None:
    """Raise DataDirectoryError unless `folder` and the node directories in it are writable."""
    place = folder.absolute()
    while not place.exists() and place != place.parent:  # test the nearest existing parent
        place = place.parent
    nodes = node_folders(folder)
    for one in (place, *nodes):
        try:
            with TemporaryFile(dir=one) as file:
                file.write(b"x")
        except OSError as error:
            if nodes and error.errno in (errno.ENOSPC, errno.EDQUOT):
                continue  # existing nodes can still serve reads on a full disk
            raise DataDirectoryError(
                f"nothing can be written in {one} ({error.strerror}); choose another data"
                " directory, or get write permission"
            ) from error


def create_or_read(folder: Path, name: str, arguments: StartArguments) -> StoredCluster:
    """Return the settings and secrets of the cluster in `folder`, creating it if there is none.

    If several processes create it at once, all get the cluster that the first one created.
    """
    check_start(folder, name, arguments)
    if (stored := read_stored(folder, name)) is not None:
        config = arguments.applied_to(stored.config)
        for setting, values in differences(stored.config.settings, config.settings).items():
            _log.warning("%s changes from %s to %s", setting, *values)
        stored = replace(stored, config=config)
        save_defaults(stored)  # before any member uses the new settings
        memory = arguments.node_memory or stored.node_memory
        encrypt, port = arguments.encrypted(stored.encrypt), arguments.redis(stored.redis_port)
        return replace(stored, node_memory=memory, encrypt=encrypt, redis_port=port, deleting={})
    config, secret = arguments.config(name), secrets.token_bytes(SECRET_BYTES)
    memory, encrypt = arguments.node_memory, arguments.encrypted("")
    created = StoredCluster(folder, config, [secret], True, memory, encrypt, arguments.redis(None))
    created = replace(created, spread=arguments.spread)
    if _write(created, overwrite=False):
        return created
    stored = _read(folder / CONFIG_FILE, name)
    arguments.check(stored.config)
    return stored


def save_defaults(started: StoredCluster) -> None:
    """Save the settings that can change in CLUSTER.json, as the defaults for the next start."""
    saved = _read(started.folder / CONFIG_FILE)
    if (saved.config, _defaults(saved)) != (started.config, _defaults(started)):
        _write(started)


def _defaults(cluster: StoredCluster) -> dict[str, Any]:
    names = "node_memory", "encrypt", "redis_port", "follow_machines", "deleting"
    return {name: getattr(cluster, name) for name in names}


def keep_config(folder: Path, config: ClusterConfig) -> bool:
    return _keep(folder, config.cluster_id, config=config)


def keep_encryption(folder: Path, cluster_id: bytes, encrypt: str) -> bool:
    return _keep(folder, cluster_id, encrypt=encrypt)


def keep_redis_port(folder: Path, cluster_id: bytes, port: int | None) -> bool:
    return _keep(folder, cluster_id, redis_port=port)


def keep_following(folder: Path, cluster_id: bytes, replace_after_s: float) -> bool:
    return _keep(folder, cluster_id, follow_machines=replace_after_s)


def keep_deleting(folder: Path, cluster_id: bytes, left: dict[str, list[str] | None]) -> bool:
    return _keep(folder, cluster_id, deleting=left)


def _keep(folder: Path, cluster_id: bytes, **defaults: Any) -> bool:
    """Save defaults for the next start. Return False if `folder` does not hold this cluster."""
    stored = read_stored(folder)
    if stored is None or stored.config.cluster_id != cluster_id:
        return False
    save_defaults(replace(stored, **defaults))
    return True


def read_stored(folder: Path, name: str = "") -> StoredCluster | None:
    """Return the cluster settings and secrets saved in `folder`, or None if there are none."""
    path = folder / CONFIG_FILE
    return _read(path, name) if _exists(path) else None


def encryption_in(folder: Path) -> str:
    stored = read_stored(folder)
    return "" if stored is None else stored.encrypt


def redis_port_in(folder: Path) -> int | None:
    stored = read_stored(folder)
    return None if stored is None else stored.redis_port


def check_encryption(folder: Path, arguments: StartArguments, host: str) -> None:
    """Raise SettingsError if this machine cannot use the encryption mode of a starting cluster.

    Certificates are checked only if `host`, the address at which members will listen, is given.
    """
    encrypt = arguments.encrypted(encryption_in(folder))
    try:
        if host or encrypt == SECRET:
            check_method(encrypt, host)
    except CertificateError as error:
        problem = str(error)
        if not arguments.encrypt:
            problem += (
                f"; encrypt={encrypt!r} is from an earlier start: give another value, or {OFF!r}"
            )
        raise SettingsError(problem) from error


def absent_nodes(
    placement: Placement, machines: Sequence[Machine], ray_address: str, spread: bool = False
) -> list[str]:
    """Return the names of the storage nodes whose machines are not among `machines`.

    Raises SettingsError if that is true of all nodes. `ray_address` is only for the error message.
    """
    present = {machine.name for machine in machines}
    homes = {m.name: m.machine for m in placement.ring.members if m.machine}
    name = placement.config.name
    if not homes and len(machines) > 1:
        raise SettingsError(
            f"cluster {name!r} was created on one machine without the Ray label {MACHINE}, so its"
            f" data cannot be located among the {len(machines)} machines of the Ray cluster at"
            f" {ray_address}; use a Ray cluster that consists only of the original machine"
        )
    away = [node for node, machine in homes.items() if machine not in present]
    if away and len(away) == len(homes):
        advice = (
            "start Ray on the machines that have these disks, mounted at the same path as before"
            if spread
            else f"start Ray on each with --labels={MACHINE}=NAME, where NAME is the machine's name"
            f" in this list; {RESTORE_SPREAD}"
        )
        raise SettingsError(
            f"the data of cluster {name!r} is on the machines"
            f" {', '.join(sorted({*homes.values()}))}, but the Ray cluster at {ray_address} has"
            f" none of them; {advice}"
        )
    return away


def do_here(machine: str, function: Callable[..., Any], *args: Any) -> Any:
    return function(*args)


def undo(created: StoredCluster, do_on: Callable[..., Any] = do_here) -> None:
    """Remove the files of a new cluster that failed to start, so that it can be created again.

    Nothing is removed if a node is running or has accepted a write. `do_on` runs a function on a
    node's machine.
    """
    if not created.is_new:
        return
    folders: dict[str, list[Path]] = {}
    for member in created.config.members:
        folders.setdefault(member.machine, []).append(created.folder / member.name)
    if any(do_on(machine, are_kept, nodes) for machine, nodes in folders.items()):
        return
    for machine, nodes in folders.items():
        do_on(machine, remove, nodes)
    delete_record(created.folder)
    for machine in folders if created.spread else ():
        do_on(machine, delete_name, created.folder.absolute())


def delete_record(folder: Path) -> None:
    for name in (KEPT_FILE, CONFIG_FILE):
        (folder / name).unlink(missing_ok=True)


def are_kept(nodes: Sequence[Path]) -> bool:
    return _are_in_use(nodes) or any(map(has_records, nodes))


def is_running(folder: Path) -> bool:
    """Return whether nodes are running in `folder`, waiting briefly for any that are exiting."""
    return _are_in_use(node_folders(folder))


def check_not_running(folder: Path, name: str) -> None:
    """Raise ClusterExistsError if nodes are running in `folder`."""
    if not is_running(folder):
        return
    if load_profile(name) is None:
        raise ClusterExistsError(
            f"cluster {name!r} has nodes left running because its start was interrupted;"
            f" stop them with `dynamo-ray stop {name}`"
        )
    raise ClusterExistsError(
        f"cluster {name!r} is running already, in another Ray cluster; use `connect` to reach it,"
        " or stop it first"
    )


def node_folders(folder: Path) -> list[Path]:
    return sorted(path.parent for path in folder.glob(f"*/{IDENTITY}"))


def _are_in_use(nodes: Sequence[Path]) -> bool:
    deadline = time.monotonic() + UNDO_S  # give exiting processes time to release their locks
    while (in_use := any(map(is_in_use, nodes))) and time.monotonic() < deadline:
        time.sleep(0.05)
    return in_use


def remove(nodes: Sequence[Path]) -> None:
    for node in nodes:
        shutil.rmtree(node, ignore_errors=True)
    with suppress(OSError):  # not empty, for example because of CLUSTER.json
        nodes[0].parent.rmdir()


def check_host(host: str) -> None:
    """Raise BadRequestError if this machine cannot listen at `host`."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as one:
            one.bind((host, 0))
    except OSError as error:
        raise BadRequestError(
            f"members cannot listen at {host} ({error.strerror or error});"
            " give an address of this machine"
        ) from error


def _exists(path: Path) -> bool:
    try:
        return path.exists()
    except OSError as error:
        raise DataDirectoryError(
            f"{path} cannot be read ({error.strerror}); check the permissions of the data directory"
        ) from error


def _holds_other_files(folder: Path) -> bool:
    if not folder.is_dir():
        return False
    try:
        # Ignore temporary files from a concurrent attempt to write CLUSTER.json.
        names = {file.name for file in folder.iterdir()} - {NAME_FILE}
        is_empty = all(name.startswith(f".{CONFIG_FILE}.") for name in names)
    except OSError as error:
        raise DataDirectoryError(
            f"the data directory {folder} cannot be read ({error.strerror}); check its permissions"
        ) from error
    return not is_empty and not _exists(folder / CONFIG_FILE)


def _write(cluster: StoredCluster, overwrite: bool = True) -> bool:
    """Write CLUSTER.json durably. Return False if it exists and `overwrite` is false."""
    # New fields come last; older releases ignore them.
    content = {
        **cluster.config.to_dict(),
        "secrets": [secret.hex() for secret in cluster.secrets],
        **{name: value for name, value in _defaults(cluster).items() if value},
        **({"spread": True} if cluster.spread else {}),
    }
    path = cluster.folder / CONFIG_FILE
    try:
        is_written = write_private(path, json.dumps(content, indent=1), overwrite)
        kept = {key: content[key] for key in KEPT_KEYS if key in content}
        copy = cluster.folder / KEPT_FILE
        if is_written and (kept or copy.exists()):
            write_private(copy, json.dumps({cluster.config.cluster_id.hex(): kept}))
        descriptor = os.open(cluster.folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)  # makes the file's name durable, too
        finally:
            os.close(descriptor)
    except OSError as error:
        raise DataDirectoryError(
            f"{path} cannot be written ({error.strerror}); check the permissions and free space of"
            " the data directory"
        ) from error
    return is_written


def _read(path: Path, name: str = "") -> StoredCluster:
    try:
        content = json.loads(path.read_text())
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
            content = kept[config.cluster_id.hex()] | content
        machines = {member.machine for member in config.members} - {""}
        spread = bool(content.get("spread") or (machines and name_in(path.parent) in machines))
        follow = plain_following(content.get("follow_machines")) or 0.0
        deleting = dict(content.get("deleting", {}))
        return StoredCluster(
            path.parent, config, known, False, memory, encrypt, port, spread, follow, deleting
        )
    except DataDirectoryError:
        raise
    except (OSError, ValueError, KeyError, TypeError, ClusterConfigError) as error:
        raise DataDirectoryError(
            f"the cluster's settings file {path} cannot be read ({error}); restore it from a copy,"
            " or choose another data directory"
        ) from error
