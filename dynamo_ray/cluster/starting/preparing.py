"""Checks that a cluster can start, and creates its data directory at the first start."""

import errno
import logging
import os
import secrets
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from dynamo_ray.actors.disk_names import RESTORE_SPREAD
from dynamo_ray.actors.ports import bind_error, is_loopback
from dynamo_ray.actors.ray_cluster.temporary_files import is_temporary
from dynamo_ray.cluster.directory import (
    StoredCluster,
    do_here,
    encryption_in,
    holds_other_files,
    is_running,
    node_folders,
    read_file,
    read_stored,
    remaining_founders,
    save_defaults,
    views_in,
    write_stored,
)
from dynamo_ray.cluster.finding.choice import Choice, described, parse_address
from dynamo_ray.cluster.starting.start_arguments import (
    IN_CLEAR,
    OFF,
    StartArguments,
    secret_with_redis,
)
from dynamo_ray.cluster.starting.start_rules import mismatch
from dynamo_ray.core.membership.cluster_config import ClusterConfig, data_id
from dynamo_ray.core.membership.machines import MACHINE, Machine
from dynamo_ray.core.membership.membership import view_from
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.setting_changes import differences
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import BadRequestError, ClusterExistsError, DataDirectoryError, reword
from dynamo_ray.profiles.files import (
    CONFIG_FILE,
    LOCAL_ADDRESS,
    NO_SPACE,
    Profile,
    advice_for,
    last_record,
    load_profile,
)
from dynamo_ray.profiles.lookup import data_dir_of, default_data_dir, is_kept, unused_default
from dynamo_ray.profiles.ray_addresses import is_same_ray
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.storage.ownership import check_ownership
from dynamo_ray.wire.errors import CertificateError
from dynamo_ray.wire.keys import SECRET_BYTES
from dynamo_ray.wire.tls.encryption import SECRET, check_method

_log = logging.getLogger("dynamo_ray.start")


def check_start(folder: Path, name: str, arguments: StartArguments) -> ClusterConfig | None:
    """Check that a cluster can start in `folder`. Return its config, or None if it would be new.

    Changes nothing. Raises SettingsError or DataDirectoryError if it cannot start.
    """
    stored = read_stored(folder, name)
    encrypt, port = (stored.encrypt, stored.redis_port) if stored else ("", None)
    if arguments.encrypted(encrypt) == SECRET and arguments.redis(port):
        raise secret_with_redis(f"use --encrypt DIR, or --redis-port {OFF}, or else {IN_CLEAR}")
    arguments.check_redis_port(port, stored.ports if stored else "")
    if stored is None:
        if folder.exists() and not folder.is_dir():
            raise DataDirectoryError(f"{folder} is not a directory; choose another data directory")
        if holds_other_files(folder):
            raise DataDirectoryError(
                f"{folder} is not empty and holds no {CONFIG_FILE}, so it is not a cluster's"
                " directory; choose another data directory"
            )
        arguments.config(name)
        return None
    arguments.check_can_follow(bool(stored.machines))
    config = arguments.applied_to(stored.config)
    owner, partitions = data_id(config.cluster_id), config.settings.partitions
    for member in remaining_founders(folder, config):
        try:
            check_ownership(folder / member.name, owner, member.node, partitions)
        except (StorageError, OSError) as error:
            raise DataDirectoryError(str(error)) from error
    return config


def listening_at(
    arguments: StartArguments, folder: Path, host: str | None, do_on: Callable[..., Any] = do_here
) -> StartArguments:
    """Return `arguments` for members that listen at `host`, or else on `arguments.machines`.

    A cluster that enters a network is encrypted by default. One that was there keeps its mode.
    """
    stored = read_stored(folder)
    enters = bool(arguments.machines or (host and not is_loopback(host)))
    if enters and stored:
        enters = not stored.machines and all(map(is_loopback, last_hosts(folder, do_on)))
    return replace(arguments, enters_network=enters)


def spreading(arguments: StartArguments, stored: StoredCluster) -> StartArguments:
    """Return `arguments` for a cluster that spreads. It is encrypted by default as it begins."""
    return replace(arguments, enters_network=not stored.spread)


def last_hosts(folder: Path, do_on: Callable[..., Any]) -> set[str]:
    """Return the addresses at which the nodes of a cluster on one machine listened last."""
    return {one.host for one in view_from(do_on("", views_in, folder.absolute())).nodes().values()}


def to_spread(folder: Path, name: str, arguments: StartArguments) -> StoredCluster | None:
    """Return the cluster in `folder` if `arguments` ask to spread it, or to finish doing so."""
    stored = read_stored(folder, name) if arguments.spread else None
    return stored if stored and (stored.spreading or not stored.machines) else None


def unfinished_spread(name: str) -> str:
    return (
        f"cluster {name!r} has not finished spreading to several machines; run `dynamo-ray start"
        f" {name} --spread` again, with the same options"
    )


def check_token(choice: Choice, folder: Path) -> None:
    """Refuse a given token that does not give full access to the cluster in `folder`, if any."""
    if choice.token and (stored := read_stored(folder, choice.name)):
        choice.check_full_access(stored.secrets)


def check_not_gone(choice: Choice, folder: Path) -> None:
    """Refuse to create a cluster in the default `folder` in place of one that may have moved."""
    last = last_record(choice.name)
    if choice.given_dir or not last or not last.data_dir or last.is_unfinished or last.is_deleted:
        return
    place = Path(last.data_dir)
    if os.path.realpath(place) != os.path.realpath(folder) and not is_temporary(place):
        raise DataDirectoryError(
            f"cluster {choice.name!r} ran last in {place}, which is gone; give its new place with"
            f" --data-dir (data_dir=...), or for a new, empty cluster, --data-dir {folder}"
        )


def notices(choice: Choice, folder: Path) -> Iterator[str]:
    """Yield a warning for each token or directory that a start in `folder` leaves unused."""
    name, is_new = choice.name, read_stored(folder) is None
    if is_new and choice.token:
        yield f"the new cluster gets its own tokens, and will refuse {described(choice.token)}"
    if choice.given_dir is not None:
        last_dir = data_dir_of(name)
        if is_new and last_dir != default_data_dir(name) and is_kept(name):
            yield (
                f"the name {name!r} passes to a new cluster; to start the earlier one again, give"
                f" its data directory, {last_dir}"
            )
        return
    if unused := unused_default(name):
        yield f"using {folder}, where cluster {name!r} ran last, and not the data in {unused}"
    elif (last := last_record(name)) and last.data_dir not in ("", str(folder.absolute())):
        yield (
            f"cluster {name!r} ran last in {last.data_dir}, which is gone, so {folder} is used; if"
            " the data has moved elsewhere, stop the cluster and start it with --data-dir"
        )


def check_same_dir(name: str, given: Path, used: Sequence[Path]) -> None:
    """Raise ClusterExistsError if a running cluster's data is in `used`, and not in `given`."""
    if used and os.path.realpath(given) not in map(os.path.realpath, used):
        raise ClusterExistsError(mismatch(name, "data_dir", used[0], given.absolute()))


def check_same_host(name: str, given: str | None, addresses: Sequence[str]) -> None:
    """Raise ClusterExistsError if a running cluster has `addresses`, and none at `given`."""
    hosts = [parse_address(one)[0] for one in addresses]
    if given and hosts and given not in hosts and _ip_of(given) not in map(_ip_of, {*hosts}):
        raise ClusterExistsError(mismatch(name, "host", hosts[0], given))


def _ip_of(host: str) -> str:
    with suppress(OSError, UnicodeError):
        return socket.gethostbyname(host)
    return host


def check_same_ray(profile: Profile, given: str | None) -> None:
    """Raise ClusterExistsError if the cluster of `profile` runs in another Ray than `given`."""
    wanted, actual = (given or "").strip(), profile.ray.get("address") or profile.ray_address
    is_local = wanted == LOCAL_ADDRESS and profile.ray.get("started_here")
    if wanted and actual and not is_local and not is_same_ray(wanted, actual):
        raise ClusterExistsError(mismatch(profile.name, "ray_address", actual, wanted))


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
            if nodes and error.errno in NO_SPACE:
                continue  # existing nodes can still serve reads on a full disk
            advice = "choose another data directory, or get write permission"
            if nodes or error.errno in (errno.EMFILE, errno.ENFILE, *NO_SPACE):
                advice = advice_for(error)
            raise DataDirectoryError(
                f"nothing can be written in {one} ({error.strerror}); {advice}"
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
        if arguments.enters_network:  # after an interruption, it would no longer seem to enter
            stored = replace(stored, encrypt=arguments.encrypted(stored.encrypt))
        save_defaults(stored)  # before any member uses the new settings
        return replace(with_options(stored, arguments), deleting={})
    config, secret = arguments.config(name), secrets.token_bytes(SECRET_BYTES)
    memory, encrypt = arguments.node_memory, arguments.encrypted("")
    created = StoredCluster(folder, config, [secret], True, memory, encrypt, arguments.redis(None))
    created = replace(created, spread=arguments.spread, ports=arguments.member_ports(""))
    created = replace(created, founding=True)
    if write_stored(created, overwrite=False):
        return created
    stored = read_file(folder / CONFIG_FILE, name)
    arguments.check(stored.config)
    return stored


def with_options(stored: StoredCluster, arguments: StartArguments) -> StoredCluster:
    """Return `stored` with the given options of `start` that later starts keep."""
    return replace(
        stored,
        ports=arguments.member_ports(stored.ports),
        node_memory=arguments.node_memory or stored.node_memory,
        encrypt=arguments.encrypted(stored.encrypt),
        redis_port=arguments.redis(stored.redis_port),
    )


def check_encryption(folder: Path, arguments: StartArguments, host: str) -> None:
    """Raise SettingsError if this machine cannot use the encryption mode of a starting cluster.

    Certificates are checked only if `host`, the address at which members will listen, is given.
    """
    encrypt = arguments.encrypted(before := encryption_in(folder))
    try:
        if host or encrypt == SECRET:
            check_method(encrypt, host)
    except CertificateError as error:
        problem = str(error)
        if not arguments.encrypt:
            origin = "from an earlier start" if before else "the default on a network"
            problem += f"; encrypt={encrypt!r} is {origin}: give another value, or {OFF!r}"
        raise SettingsError(problem) from error


def absent_nodes(
    placement: Placement, machines: Sequence[Machine], ray_address: str, spread: bool = False
) -> list[str]:
    """Return the names of the storage nodes whose machines are not among `machines`.

    Raises SettingsError if all nodes are absent. `ray_address` is only for the error message.
    """
    present = {machine.name for machine in machines}
    homes = {m.name: m.machine for m in placement.ring.members if m.machine}
    name = placement.config.name
    if not homes and len(machines) > 1:
        raise SettingsError(
            f"cluster {name!r} was created on one machine without the Ray label {MACHINE}, so its"
            f" data cannot be located among the {len(machines)} machines of the Ray cluster at"
            f" {ray_address}; add --spread to use them, or use a Ray cluster of only that machine"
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
        f" or stop it first with `dynamo-ray stop {name}`"
    )


def check_host(host: str, do_on: Callable[..., Any] = do_here) -> None:
    """Raise BadRequestError if the machine on which `do_on` runs cannot listen at `host`."""
    if error := do_on("", bind_error, host, 0):
        why = f"members cannot listen at {host} ({error.strerror or error})"
        raise reword(BadRequestError(), why, "give an address of this machine") from error
