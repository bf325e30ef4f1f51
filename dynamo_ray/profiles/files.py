"""Per-user files that record where clusters are, so that programs can find them without Ray.

The files contain tokens, so only their owner can read them. Set the environment variable
DYNAMO_RAY_HOME to use a directory other than `~/.dynamo_ray`.
"""

import errno
import json
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from tempfile import mkstemp
from typing import Any

from dynamo_ray.errors import BadRequestError, DataDirectoryError, shown

NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
RUNNING, STOPPED, FOUND = "clusters", "stopped", "found"
NODES = "nodes"
CONFIG_FILE = "CLUSTER.json"
LOCAL_ADDRESS = "local"  # Ray's name for a new Ray cluster on this machine
NO_HOME = Path("/nonexistent")  # the usual home directory of a user who has none
NO_SPACE = errno.ENOSPC, errno.EDQUOT


def existing_ray(ray_address: str | None = None) -> str:
    """Return the Ray address to join (default: $RAY_ADDRESS), or "" to start a new Ray cluster."""
    wanted = (ray_address or os.environ.get("RAY_ADDRESS") or "").strip()
    return "" if wanted == LOCAL_ADDRESS else wanted


@dataclass(frozen=True, slots=True)
class Profile:
    """The stored details of a cluster: addresses, token, data directory and Ray cluster.

    `mount` is the mount point of the data disk, used to detect that the disk is missing.
    `is_unfinished` is True while a cluster startup has neither completed nor been rolled back.
    `is_deleted` is True from the deletion of its data until the end of that command.
    """

    name: str
    cluster_id: str
    addresses: list[str]
    token: str = field(repr=False)
    data_dir: str = ""
    ray_address: str = ""
    ray: dict[str, Any] = field(default_factory=dict)
    mount: str = ""
    is_unfinished: bool = False
    is_deleted: bool = False

    @property
    def can_move(self) -> bool:
        """Whether the cluster is in a Ray cluster that dynamo_ray did not start on this machine."""
        return bool(self.cluster_id and self.ray_address) and not self.ray

    def moved_to(self, found: Profile) -> Profile:
        ray_address = found.ray_address if self.can_move else self.ray_address
        return replace(self, addresses=found.addresses, token=found.token, ray_address=ray_address)


# In-memory cache of clusters discovered via Ray, in case the home directory is not writable.
_found: dict[str, Profile] = {}


def home() -> Path:
    if given := os.environ.get("DYNAMO_RAY_HOME"):
        return user_path(given)
    try:
        return Path.home() / ".dynamo_ray"
    except RuntimeError:  # a container's arbitrary user id, without HOME
        return NO_HOME / ".dynamo_ray"


def user_path(given: str | os.PathLike[str]) -> Path:
    """Return a path with a leading `~` expanded, unless it exists as written.

    Earlier releases did not expand it, and so have stored data in folders named `~`.
    """
    return Path(given if os.path.lexists(given) else os.path.expanduser(given))


def advice_for(error: OSError) -> str:
    """Return what to do about an error of the system, which says nothing about a file's content."""
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return "close some files, or raise the limit of open files (`ulimit -n`)"
    if error.errno in (errno.EACCES, errno.EPERM):
        return "check its permissions, or run as its owner"
    if error.errno in NO_SPACE:
        return "free some space on its disk"
    return "check the path, its disk and the machine's memory, and try again"


def check_name(name: str) -> str:
    """Validate and return a cluster or node name. Raises BadRequestError if it is invalid."""
    if not isinstance(name, str) or not NAME_PATTERN.fullmatch(name):
        raise BadRequestError(
            f"{shown(name)} cannot be a name for a cluster or node; use at most 63 letters,"
            " digits, '-', '_' or '.', and begin with a letter or digit"
        )
    return name


def load_profile(name: str) -> Profile | None:
    """Return the saved details of a running cluster, or None if this machine has none.

    Raises BadRequestError if their file is unreadable.
    """
    return _load(RUNNING, name)


def save_profile(profile: Profile) -> Path:
    return _save(RUNNING, profile)


def save_addresses(name: str, cluster_id: bytes, addresses: list[str]) -> None:
    profile = load_profile(name)
    if profile is not None and profile.cluster_id == cluster_id.hex():
        save_profile(replace(profile, addresses=addresses))


def update_profile(found: Profile) -> None:
    """Save the addresses and token that Ray has reported, if the profile is of the same cluster."""
    with suppress(BadRequestError, OSError):  # they are only a cache
        old = load_profile(found.name)
        if old is not None and old.cluster_id == found.cluster_id:
            if (new := old.moved_to(found)) != old:
                save_profile(new)


def remove_profile(name: str, ray_goes_on: bool = False) -> None:
    """Record that a cluster has stopped: forget its addresses and token, but not its directory.

    Set `ray_goes_on` if its Ray cluster is still running. The details of that Ray cluster are then
    kept, so that it can be shut down later.
    """
    with suppress(BadRequestError, OSError):
        profile = last_record(name)
        if profile is not None and profile.data_dir:
            _save(STOPPED, _without_members(profile, profile.ray if ray_goes_on else {}))
    _delete(RUNNING, FOUND, name=name)


def list_profiles() -> list[str]:
    return names_in(RUNNING)


def note_start(profile: Profile) -> None:
    """Record that a cluster is starting, so that `stop` can clean up if startup is interrupted."""
    try:
        _save(STOPPED, replace(profile, is_unfinished=True))
    except OSError as error:
        raise DataDirectoryError(
            f"cannot write to the profile directory {home()} ({error.strerror});"
            f" {advice_for(error)}"
        ) from error


def last_record(name: str) -> Profile | None:
    """Return the record of a cluster's last start. Raises BadRequestError if it is unreadable."""
    return load_profile(name) or load_stopped(name)


@contextmanager
def keeping_data_dir(name: str) -> Iterator[None]:
    """Keep the recorded data directory of a cluster if a start in another one is rolled back."""
    before = next(load_all(name), None)
    try:
        yield
    except BaseException:
        with suppress(BadRequestError, OSError):
            now = last_record(name)
            if before and not (now and (now.is_unfinished or now.data_dir == before.data_dir)):
                _save(STOPPED, _without_members(before, {}))
        raise


def note_undone(name: str) -> None:
    """Record that a failed cluster startup was rolled back and left no processes running."""
    record = load_stopped(name)
    if record is not None and cluster_in(record.data_dir) == name:
        _save(STOPPED, replace(record, is_unfinished=False))
    else:
        _delete(STOPPED, name=name)


def note_deleted(name: str, folder: Path, is_over: bool = False) -> None:
    """Record that a cluster's data in `folder` is gone, so that a repeated deletion can finish."""
    with suppress(BadRequestError, OSError):
        record = load_stopped(name)
        if record and os.path.realpath(record.data_dir) == os.path.realpath(folder):
            _save(STOPPED, replace(record, is_deleted=not is_over))


def data_dirs_of(cluster_id: str) -> list[str]:
    """Return the recorded data directories of the cluster with this id, the latest first."""
    return [one.data_dir for one in load_all() if one.cluster_id == cluster_id]


def load_stopped(name: str) -> Profile | None:
    return _load(STOPPED, name)


def forget(name: str) -> None:
    shutil.rmtree(home() / "restarts" / name, ignore_errors=True)
    shutil.rmtree(home() / NODES / name, ignore_errors=True)
    _delete(RUNNING, FOUND, STOPPED, name=name)  # a repeated deletion needs the last one


def access_to(ray_address: str, name: str) -> dict[str, Any]:
    """Return the saved connection details of the Ray cluster at `ray_address`, or {} if unknown."""
    for profile in sorted(load_all(), key=lambda profile: profile.name != name):
        ray = dict(profile.ray)
        is_same = ray_address and ray.get("address") == ray_address
        if is_same and Path(ray.get("temp_dir", "")).exists():
            # Only the cluster that is responsible for Ray may shut it down.
            if profile.name != name:
                ray.pop("started_here", None)
            return ray
    return {}


def load_all(*names: str) -> Iterator[Profile]:
    for kind in (RUNNING, STOPPED):
        for name in names or names_in(kind):
            with suppress(BadRequestError):
                if profile := _load(kind, name):
                    yield profile


def remember_found(profile: Profile) -> None:
    _found[profile.name] = profile
    with suppress(OSError):
        _save(FOUND, profile)


def found_before(name: str, ray_address: str) -> Profile | None:
    profile = _found.get(name)
    if profile is None:
        with suppress(BadRequestError):
            profile = _load(FOUND, name)
    return profile if profile is not None and profile.ray_address == ray_address else None


def _mount_of(folder: str) -> str:
    """Return the mount point of the disk that holds `folder`, or "" for the root file system."""
    place = os.path.realpath(folder)  # a symlink may point to another disk
    while not os.path.ismount(place):
        place = os.path.dirname(place)
    return "" if place == os.path.dirname(place) else place


def cluster_in(folder: str | os.PathLike[str]) -> str | None:
    with suppress(OSError, ValueError, LookupError, TypeError):
        return str(json.loads((Path(folder) / CONFIG_FILE).read_text())["name"])
    return None


def is_founded(folder: Path) -> bool:
    """Return False if the first start of the cluster in `folder` has not brought its nodes up."""
    with suppress(OSError, ValueError, AttributeError):
        return not json.loads((folder / CONFIG_FILE).read_text()).get("founding")
    return True


def _without_members(profile: Profile, ray: dict[str, Any]) -> Profile:
    return replace(profile, addresses=[], token="", ray=ray, is_unfinished=False)


def _path(kind: str, name: str) -> Path:
    return home() / kind / f"{check_name(name)}.json"


def names_in(kind: str) -> list[str]:
    try:
        paths = [*(home() / kind).glob("*.json")]
    except OSError as error:
        raise BadRequestError(unreadable_profiles(error)) from error
    return sorted(path.stem for path in paths if NAME_PATTERN.fullmatch(path.stem))


def unreadable_profiles(error: OSError) -> str:
    return f"the profiles in {home()} cannot be read ({error.strerror}); {advice_for(error)}"


def _load(kind: str, name: str) -> Profile | None:
    path = _path(kind, name)
    known = {one.name for one in fields(Profile)}
    try:
        stored = json.loads(path.read_text())
        profile = Profile(**{what: value for what, value in stored.items() if what in known})
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise BadRequestError(
            f"the profile {path} of cluster {name!r} cannot be opened ({error.strerror});"
            f" {advice_for(error)}"
        ) from error
    except (ValueError, TypeError, AttributeError) as error:
        raise BadRequestError(
            f"the profile {path}, which records where cluster {name!r} is, cannot be read"
            f" ({error}); remove the file, and give the cluster's --data-dir at its next start"
        ) from error
    if kind != RUNNING or profile.mount:
        return profile
    with suppress(BadRequestError):
        kept = _load(STOPPED, name)
        if kept is not None and kept.data_dir == profile.data_dir:
            return replace(profile, mount=kept.mount)
    return profile


def _save(kind: str, profile: Profile) -> Path:
    if profile.data_dir and cluster_in(profile.data_dir) is not None:
        profile = replace(profile, mount=_mount_of(profile.data_dir))
    written, path = asdict(profile), _path(kind, profile.name)
    try:
        if kind == RUNNING:
            if profile.mount:
                stopped = asdict(_without_members(profile, {}))
                write_private(_path(STOPPED, profile.name), json.dumps(stopped, indent=1))
        write_private(path, json.dumps(written, indent=1))
    except OSError as error:
        if kind == FOUND or error.errno not in NO_SPACE or not _save_in_place(path, profile):
            raise
    return path


def _save_in_place(path: Path, profile: Profile) -> bool:
    """Save a profile on a full disk, in the block of the record that it succeeds, if there is one.

    A cluster that has run always has a record, either as running or as stopped.

    A reserve file would not help, because other programs could take its space as soon as it is
    freed.
    """
    records = path, _path(STOPPED, profile.name), _path(RUNNING, profile.name)
    if (old := next(filter(Path.exists, records), None)) is None:
        return False
    path.parent.mkdir(exist_ok=True, mode=0o700)
    content = json.dumps(asdict(profile)).encode()
    with old.open("r+b") as file:
        # JSON may end in spaces, so the old record stays whole if the new one does not fit.
        size = file.seek(0, os.SEEK_END)
        file.write(b" " * (len(content) - size))
        file.flush()
        os.pwrite(file.fileno(), content.ljust(size), 0)
        os.fsync(file.fileno())
    old.replace(path)
    return True


def _delete(*kinds: str, name: str) -> None:
    if FOUND in kinds:
        _found.pop(name, None)
    for kind in kinds:
        _path(kind, name).unlink(missing_ok=True)


def write_private(path: Path, text: str, overwrite: bool = True) -> bool:
    """Atomically write a file that only its owner can read, creating its directory if needed.

    Returns False, and writes nothing, if the file exists and `overwrite` is false.
    """
    new_folders = [one for one in path.parents if not os.path.isdir(one)]
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    descriptor, temporary = mkstemp(prefix=f".{path.name}.", dir=path.parent)  # with mode 0600
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        if overwrite:
            os.replace(temporary, path)
        else:
            try:
                os.link(temporary, path)  # unlike a rename, this fails if the file exists
            except FileExistsError:
                return False
            except OSError:  # the file system does not support hard links
                if path.exists():
                    return False
                os.replace(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)
    for new in (path, *new_folders):
        with suppress(OSError):  # the file is in place, which callers would deny after an error
            sync_folder(new.parent)
    return True


def sync_folder(folder: Path) -> None:
    """Fsync a directory, so that the creation and renaming of its files is durable."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
