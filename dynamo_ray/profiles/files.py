"""Per-user files that record where clusters are, so that programs can find them without Ray.

The files contain tokens, so only their owner can read them. Set the environment variable
DYNAMO_RAY_HOME to use a directory other than `~/.dynamo_ray`.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field, fields, replace
from difflib import get_close_matches
from hashlib import sha256
from pathlib import Path
from tempfile import mkstemp
from typing import Any, NamedTuple, TextIO

from dynamo_ray.errors import BadRequestError, ClusterExistsError, DataDirectoryError, shown

NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
RUNNING, STOPPED, FOUND = "clusters", "stopped", "found"
CONFIG_FILE = "CLUSTER.json"
TRIES, RETRY_S = 10, 0.01
LOCAL_ADDRESS = "local"  # Ray's name for a new Ray cluster on this machine


def existing_ray(ray_address: str | None = None) -> str:
    """Return `ray_address` or else RAY_ADDRESS, or "" if that names no existing Ray cluster."""
    wanted = (ray_address or os.environ.get("RAY_ADDRESS") or "").strip()
    return "" if wanted == LOCAL_ADDRESS else wanted


@dataclass(frozen=True, slots=True)
class Profile:
    """The stored details of a cluster: addresses, token, data directory and Ray cluster.

    `mount` is the mount point of the data disk, used to detect that the disk is missing.
    `is_unfinished` is True while a cluster startup has neither completed nor been rolled back.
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


# In-memory cache of clusters discovered via Ray, in case the home directory is not writable.
_found: dict[str, Profile] = {}


def home() -> Path:
    return Path(os.environ.get("DYNAMO_RAY_HOME") or Path.home() / ".dynamo_ray")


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


def remove_profile(name: str, ray_goes_on: bool = False) -> None:
    """Record that a cluster has stopped: forget its addresses and token, but not its directory.

    Set `ray_goes_on` if its Ray cluster is still running. The details of that Ray cluster are then
    kept, so that it can be shut down later.
    """
    with suppress(BadRequestError, OSError):
        profile = load_profile(name) or load_stopped(name)
        if profile is not None and profile.data_dir:
            _save(STOPPED, _without_members(profile, profile.ray if ray_goes_on else {}))
    _delete(RUNNING, FOUND, name=name)


def list_profiles() -> list[str]:
    return _names_in(RUNNING)


def note_start(profile: Profile) -> None:
    """Record that a cluster is starting, so that `stop` can clean up if startup is interrupted."""
    _save(STOPPED, replace(profile, is_unfinished=True))


def note_undone(name: str) -> None:
    """Record that a failed cluster startup was rolled back and left no processes running."""
    record = load_stopped(name)
    if record is not None and cluster_in(record.data_dir) == name:
        _save(STOPPED, replace(record, is_unfinished=False))
    else:
        _delete(STOPPED, name=name)


def load_stopped(name: str) -> Profile | None:
    return _load(STOPPED, name)


def forget(name: str) -> None:
    _delete(RUNNING, STOPPED, FOUND, name=name)
    shutil.rmtree(home() / "restarts" / name, ignore_errors=True)


def access_to(ray_address: str, name: str) -> dict[str, Any]:
    """Return the saved connection details of the Ray cluster at `ray_address`, or {} if unknown.

    The result has the key `started_here` only if Ray was launched for the dynamo_ray cluster
    `name`, which must then shut it down.
    """
    for profile in sorted(_load_all(), key=lambda profile: profile.name != name):
        ray = dict(profile.ray)
        is_same = ray_address and ray.get("address") == ray_address
        if is_same and Path(ray.get("temp_dir", "")).exists():
            if profile.name != name:
                ray.pop("started_here", None)
            return ray
    return {}


def started_rays() -> list[dict[str, Any]]:
    return [profile.ray for profile in _load_all() if profile.ray.get("temp_dir")]


def _load_all(*names: str) -> Iterator[Profile]:
    for kind in (RUNNING, STOPPED):
        for name in names or _names_in(kind):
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


def data_dir_of(name: str) -> Path:
    """Return the data directory that `start` uses for the cluster `name`."""
    default = home() / "data" / check_name(name)
    if cluster_in(default) is None:
        for profile in _load_all(name):
            if profile.data_dir and cluster_in(profile.data_dir) == name:
                return Path(profile.data_dir)
    return default


def data_dir_to_start(name: str) -> Path:
    """Return a cluster's data directory. Raises DataDirectoryError if its disk is not mounted."""
    if not is_kept(name):
        for profile in _on_missing_disks(name):
            raise _not_mounted(profile)
    return data_dir_of(name)


def check_mounted(name: str, folder: str | os.PathLike[str]) -> None:
    """Raise DataDirectoryError if `folder` is on an unmounted disk that held the cluster's data."""
    place = Path(os.path.realpath(folder))
    if cluster_in(place) is not None:
        return
    for profile in _on_missing_disks(name):
        if place.is_relative_to(os.path.realpath(profile.mount)):
            raise _not_mounted(profile)


def mount_missing(name: str) -> str:
    return "" if is_kept(name) else next((one.mount for one in _on_missing_disks(name)), "")


def _on_missing_disks(name: str) -> Iterator[Profile]:
    return (one for one in _load_all(name) if one.mount and not os.path.ismount(one.mount))


def _not_mounted(profile: Profile) -> DataDirectoryError:
    return DataDirectoryError(
        f"the data of cluster {profile.name!r} is in {profile.data_dir}, and no disk is mounted at"
        f" {profile.mount}; mount the disk, or create a new cluster in another data directory"
    )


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


def known_clusters() -> list[str]:
    by_data = [path.parent.name for path in (home() / "data").glob(f"*/{CONFIG_FILE}")]
    kept = {*_names_in(STOPPED), *filter(NAME_PATTERN.fullmatch, by_data)}
    return sorted({*_names_in(RUNNING), *(n for n in kept if is_kept(n) or mount_missing(n))})


def is_kept(name: str) -> bool:
    """Return whether the cluster's data exists on this machine, so that it can be restarted."""
    return cluster_in(data_dir_of(name)) == name


def is_held(folder: str | os.PathLike[str]) -> bool:
    return any(map(_holder, Path(folder).glob("*/LOCK")))


def missing(name: str, otherwise: str = "") -> str:
    """Return an error message that explains why no running cluster called `name` was found.

    `otherwise` is the message to use if this machine has no record of the cluster.
    """
    holder = _holder(_lock_path(name), name)
    if holder is not None and not (holder.is_stop and holder.process == str(os.getpid())):
        return f"{holder}; wait for it to finish"
    if is_kept(name):
        return f"cluster {name!r} is stopped; restart it with `dynamo-ray start {name}`"
    if mount := mount_missing(name):
        return f"cluster {name!r} is stopped, and the disk with its data is not mounted at {mount}"
    matches = similar(name, known_clusters())
    if matches:
        return f"{otherwise or f'no cluster {name!r} is known here'}; {matches}"
    return otherwise or (
        f"no cluster {name!r} is known here; start it, or connect by address and token"
    )


def nothing_runs() -> str:
    stopped = known_clusters()
    if not stopped:
        return (
            "no cluster is known here; create one with `dynamo-ray start`, or connect to a remote"
            " one with --address and --token"
        )
    command = f"`dynamo-ray start {stopped[0] if len(stopped) == 1 else 'NAME'}`"
    return f"no cluster runs here; stopped: {', '.join(stopped)}; restart with {command}"


def similar(name: str, names: list[str]) -> str:
    by_case = {one.lower(): one for one in names}
    # Allow one or two typos, which needs a lower similarity cutoff for short names.
    cutoff = 0.6 if len(name) < 5 else 0.75
    matches = [by_case[one] for one in get_close_matches(name.lower(), by_case, 2, cutoff)]
    return f"did you mean {' or '.join(map(repr, matches))}?" if matches else ""


class StartStopLock(NamedTuple):
    process: str
    name: str
    is_stop: bool

    def __str__(self) -> str:
        act = "stopped" if self.is_stop else "started"
        return f"cluster {self.name!r} is being {act} right now by process {self.process}"


@contextmanager
def starting(what: str, name: str, wait: bool = False) -> Iterator[None]:
    """Hold the lock that prevents concurrent startups of the cluster `name`.

    `what` identifies the lock: it is the cluster's name or its data directory. If another process
    holds the lock, block if `wait` is True, or else raise ClusterExistsError. Raises
    DataDirectoryError if the lock file cannot be created.
    """
    path = _lock_path(what)
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise DataDirectoryError(
            f"cannot write to the profile directory {home()} ({error.strerror}); set"
            " DYNAMO_RAY_HOME to a writable directory"
        ) from error
    try:
        with os.fdopen(descriptor, "r+") as file:
            try:
                _lock(file, wait)
            except BlockingIOError as error:
                raise ClusterExistsError(
                    f"cannot start or delete cluster {name!r} now, because"
                    f" {_read_holder(file, name)}; try again later"
                ) from error
            except OSError:  # the file system does not support locks; continue without one
                pass
            # If the lock file was deleted while we waited, its lock protects nothing. In that case,
            # start over with a new file.
            with _record_holder(file, name) if _is_at(path, file) else starting(what, name, wait):
                yield
    finally:
        _remove_unlocked()


@contextmanager
def stopping(name: str) -> Iterator[None]:
    """Hold a cluster's lock file while it shuts down, so that other commands can see the shutdown.

    If another process holds the lock, continue without it.
    """
    path = _lock_path(name)
    with ExitStack() as stack:
        with suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            file = stack.enter_context(path.open("a+"))
            _lock(file, wait=False)
            stack.enter_context(_record_holder(file, name, is_stop=True))
        yield


def under_way() -> dict[str, StartStopLock]:
    found = {}
    # A lock file contains no name right after it is locked, or if an older release holds it.
    with suppress(OSError):
        for path in (home() / "starting").iterdir():
            if (holder := _holder(path)) and NAME_PATTERN.fullmatch(holder.name):
                found[holder.name] = holder
    return found


@contextmanager
def _record_holder(file: TextIO, name: str, is_stop: bool = False) -> Iterator[None]:
    file.truncate(0)
    file.write(f"{os.getpid()} {name}{' stops' if is_stop else ''}")
    file.flush()
    try:
        yield
    finally:
        file.truncate(0)


def _is_at(path: Path, file: TextIO) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _remove_unlocked() -> None:
    with suppress(OSError):
        for path in (home() / "starting").iterdir():
            with suppress(OSError), path.open() as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if _is_at(path, file):
                    path.unlink()


def _read_holder(file: TextIO, name: str) -> StartStopLock:
    # Older releases wrote only the process id.
    file.seek(0)
    process, *rest = file.read().split() or ["?"]
    return StartStopLock(process, rest[0] if rest else name, rest[1:] == ["stops"])


def _lock(file: TextIO, wait: bool) -> None:
    # Retry, because other processes lock the file briefly in order to read it.
    for tries_left in range(TRIES, -1, -1):
        try:
            fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            return
        except BlockingIOError:
            if not tries_left:
                raise
            time.sleep(RETRY_S)


def _holder(path: Path, name: str = "?") -> StartStopLock | None:
    with suppress(OSError), path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return _read_holder(file, name)
    return None


def _lock_path(what: str) -> Path:
    return home() / "starting" / sha256(what.encode()).hexdigest()[:32]


def _without_members(profile: Profile, ray: dict[str, Any]) -> Profile:
    return replace(profile, addresses=[], token="", ray=ray, is_unfinished=False)


def _path(kind: str, name: str) -> Path:
    return home() / kind / f"{check_name(name)}.json"


def _names_in(kind: str) -> list[str]:
    paths = (home() / kind).glob("*.json")
    return sorted(path.stem for path in paths if NAME_PATTERN.fullmatch(path.stem))


def _load(kind: str, name: str) -> Profile | None:
    path = _path(kind, name)
    known = {one.name for one in fields(Profile)}
    try:
        stored = json.loads(path.read_text())
        profile = Profile(**{what: value for what, value in stored.items() if what in known})
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise BadRequestError(
            f"the profile {path}, which records where cluster {name!r} is, cannot be read"
            f" ({error}); remove the file"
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
    written = asdict(profile)
    if kind == RUNNING:
        if profile.mount:
            _save(STOPPED, _without_members(profile, {}))
        # Clients of the first release reject unknown fields.
        del written["mount"], written["is_unfinished"]
    path = _path(kind, profile.name)
    write_private(path, json.dumps(written, indent=1))
    return path


def _delete(*kinds: str, name: str) -> None:
    if FOUND in kinds:
        _found.pop(name, None)
    for kind in kinds:
        _path(kind, name).unlink(missing_ok=True)


def write_private(path: Path, text: str, overwrite: bool = True) -> bool:
    """Atomically write a file that only its owner can read, creating its directory if needed.

    Returns False, and writes nothing, if the file exists and `overwrite` is false.
    """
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
    return True
