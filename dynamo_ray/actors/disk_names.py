"""The file that gives each machine's disk a unique name, in a `--spread` cluster. Needs no Ray.

The file is in the cluster's data directory, beside the nodes' directories, so it moves with the
data. A name depends on the Ray node and the device, so a new disk never gets that of a lost one.
"""

import errno
import os
import re
import socket
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from dynamo_ray.core.membership.machines import Disk
from dynamo_ray.errors import DataDirectoryError
from dynamo_ray.profiles.files import sync_folder, write_private
from dynamo_ray.server.host import cores
from dynamo_ray.storage.empty_folders import remove_if_empty
from dynamo_ray.storage.identity import PATH as IDENTITY

NAME_FILE = "MACHINE"
RESTORE_SPREAD = 'if the cluster was created with --spread, add "spread": true to its CLUSTER.json'
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def name_in(folder: Path) -> str:
    """Read the disk's identifying name from the data directory `folder`; "" if none is stored."""
    try:
        return (folder / NAME_FILE).read_text("ascii", "replace").strip()
    except FileNotFoundError, NotADirectoryError:
        return ""


def inspect(folder: Path, give_name: str = "") -> Disk:
    """Return the disk name saved in the data directory `folder`, or why `folder` is unusable.

    If the disk has no name yet and `give_name` is set, that name is saved first.
    """
    try:
        if give_name and not name_in(folder):
            write_private(folder / NAME_FILE, f"{give_name}\n", overwrite=False)
            sync_folder(folder)  # the name must not be lost while the data survives
        name = name_in(folder)
        if name and not re.fullmatch(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?", name):
            return Disk(problem=f"{folder / NAME_FILE} holds no valid name; restore that file")
        nearest = next(one for one in (folder, *folder.parents) if one.exists())
        if not name and not (nearest.is_dir() and os.access(nearest, os.W_OK)):
            raise OSError(errno.EACCES, f"{nearest} is not a writable directory")
        found = nearest.stat()
        host = BOOT_ID.read_text().strip() if BOOT_ID.exists() else socket.gethostname()
    except OSError as error:
        why = f"{folder} cannot be used ({error.strerror}); check its disk and permissions"
        return Disk(problem=why)
    return Disk(name, f"{host}/{found.st_dev}/{found.st_ino}", cores())


def name_prefix(host: str) -> str:
    """Return `host` shortened and sanitised, as the prefix for generated names of its disks."""
    return re.sub("[^A-Za-z0-9]+", "-", host.partition(".")[0])[:40].strip("-")


def new_name(host: str, ray_node: str, disk: Disk) -> str:
    # A command and a coordinator may name a disk at the same time, and must then agree.
    suffix = blake2b(f"{ray_node}/{disk.identity}".encode(), digest_size=4).hexdigest()
    return f"{name_prefix(host) or 'm'}-{suffix}"


def delete_name(folder: Path) -> None:
    """Delete the file that identifies this disk to the cluster, unless `folder` holds node data.

    Also deletes `folder` if that leaves it empty.
    """
    if not any(folder.glob(f"*/{IDENTITY}")):
        (folder / NAME_FILE).unlink(missing_ok=True)
        with suppress(OSError):
            remove_if_empty(folder)


def check(folder: Path, machine: str) -> None:
    """Raise DataDirectoryError unless the data directory `folder` belongs to `machine`.

    A file in the directory records its machine's name, which reveals a wrong or unmounted disk.
    """
    if (found := name_in(folder)) != machine or not found:
        raise DataDirectoryError(
            f"the node's data is on the disk named {machine!r}, but {folder / NAME_FILE}"
            f" {f'says {found!r}' if found else 'is missing'}; mount the right disk, or use"
            " `dynamo-ray node replace` if it is lost"
        )
