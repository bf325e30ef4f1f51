"""Takes, renews and watches the leases on directories. Their rules are in core/leases.py."""

import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial
from hashlib import sha256
from pathlib import Path

from dynamo_ray.core import leases as rules
from dynamo_ray.core.leases import PREFIX, Holder
from dynamo_ray.process.mounts import device_of, mount_of

POLL_S = 0.1
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
# A lease also runs out while the machine sleeps. The C code reads the same clock.
now_s = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
sleep = time.sleep

_first_seen_s: dict[Holder, float] = {}


class LeaseHeldError(Exception):
    """A running process holds the lease."""

    def __init__(self, holder: Holder) -> None:
        super().__init__(holder)
        self.holder = holder


class Lease:
    """This process's lease on `folder`, which a thread renews until `release`.

    The caller has locked the file `lock` in it. Waits until other leases have expired, and raises
    LeaseHeldError if one is renewed. On a full disk, the lease begins once there is space.
    """

    def __init__(self, folder: Path, lock: str, prefix: str = PREFIX) -> None:
        self.end_s = 0.0
        """The time by `now_s` until which no other machine can have the directory."""
        self.lost_to = ""
        """A description of the directory's new holder, if any. The lease then never resumes."""
        self._folder, self._lock, self._prefix = folder, lock, prefix
        self._holder = Holder(host(), machine(), locks_of(folder), os.urandom(6).hex(), 0, 0)
        self._signature: bytes | None = None
        self._has_begun = False
        self._pid = os.getpid()
        self._renewing = threading.RLock()  # garbage collection may call `release` in any thread
        self._released = threading.Event()
        self._fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            self._take()
            threading.Thread(target=self._keep, name="lease", daemon=True).start()
        except BaseException:
            self.release()
            raise

    @property
    def is_released(self) -> bool:
        return self._released.is_set()

    def sign(self, lock_fd: int) -> None:
        """Write this process into the lock file, where earlier holders see that it was here."""
        # An error about a held lock reads the first 20 bytes as the pid.
        content = f"{os.getpid():<19}\n{self._holder.id}\n".encode()
        self._signature = b""
        with suppress(OSError):
            try:
                os.pwrite(lock_fd, content, 0)
                self._signature = content
            finally:
                os.ftruncate(lock_fd, len(self._signature))
            os.close(os.dup(lock_fd))  # NFS sends a file's changes when it is closed

    def check(self, even_if_full: bool = False) -> None:
        """Raise OSError unless the directory may be changed now. Renews a lease that ran out."""
        if now_s() < self.end_s:
            return
        try:
            self.renew()
        except OSError:
            # Some file systems refuse even a rename while they are full.
            if not even_if_full or self.lost_to or self._rivals() or not self._is_signed():
                raise

    def renew(self) -> None:
        """Extend the lease, or raise OSError."""
        with self._renewing:
            if not self.lost_to and not self.is_released:
                began_s, renewed = now_s(), self._holder.renewed(time.time())
                names = self._name(self._holder), self._name(renewed)
                try:
                    os.rename(*names, src_dir_fd=self._fd, dst_dir_fd=self._fd)
                except FileNotFoundError:
                    self._take_again()
                else:
                    self._holder, self.end_s = renewed, began_s + rules.VALID_S
            if self.lost_to:
                raise OSError(f"{self.lost_to} has taken over the directory")

    def release(self) -> None:
        if os.getpid() != self._pid:  # a forked child does not hold its parent's lease
            return
        with self._renewing:
            if not self.is_released:
                self._released.set()
                with suppress(OSError):  # it will expire
                    self._remove(self._holder)
                os.close(self._fd)

    def _keep(self) -> None:
        while not self._released.wait(rules.RENEW_S) and not self.lost_to:
            with suppress(OSError):  # `check` reports it to whoever writes
                self.renew()

    def _take(self) -> None:
        while True:
            if rivals := self._rivals():
                if holder := watch([self._folder], self._prefix):
                    raise LeaseHeldError(holder)
                for one in rivals:
                    # A holder that shares our locks has ended, because we have its lock.
                    if one.locks == self._holder.locks or rules.has_expired(seen_for_s(one)):
                        self._remove(one)
                continue
            began_s = now_s()
            try:
                self._create()
            except OSError:  # a node on a full disk must still serve reads
                return
            if not self._rivals():
                self.end_s, self._has_begun = began_s + rules.VALID_S, True
                return
            # Two that begin at once see each other, and try again after different pauses.
            self._remove(self._holder)
            self._holder = self._holder._replace(id=os.urandom(6).hex())
            sleep(POLL_S * os.urandom(1)[0] / 64)

    def _take_again(self) -> None:
        """Replace a missing lease file, unless another process has had the directory since."""
        began_s = now_s()
        if self._is_signed():
            self.end_s = 0.0
            self._create()
            try:
                # In this order, because a rival signs the lock file only while it has a lease.
                if self._rivals() or not self._is_signed():
                    raise OSError("another machine is taking over the directory")
                if self._signature or not self._has_begun:  # an empty signature proves nothing
                    self.end_s, self._has_begun = began_s + rules.VALID_S, True
                    return
            finally:
                if not self.end_s:
                    self._remove(self._holder)
        self.end_s = 0.0
        self.lost_to = next((f"machine {one.host}" for one in self._rivals()), "another process")

    def _is_signed(self) -> bool:
        with open(self._lock, "rb", opener=partial(os.open, dir_fd=self._fd)) as file:
            return file.read(64) == self._signature

    def _create(self) -> None:
        holder = self._holder.renewed(time.time())
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
        os.close(os.open(self._name(holder), flags, 0o600, dir_fd=self._fd))
        self._holder = holder

    def _remove(self, holder: Holder) -> None:
        with suppress(FileNotFoundError):
            os.unlink(self._name(holder), dir_fd=self._fd)

    def _rivals(self) -> list[Holder]:
        fresh = os.open(".", os.O_RDONLY, dir_fd=self._fd)  # makes NFS check its cached names
        try:
            found = rules.holders_among(os.listdir(fresh), self._prefix)
        finally:
            os.close(fresh)
        return [one for one in found if one.id != self._holder.id]

    def _name(self, holder: Holder) -> str:
        return holder.file_name(self._prefix)


def holders(folder: Path, prefix: str = PREFIX) -> list[Holder]:
    """Return who has a lease file in `folder`, whether they run or not."""
    with suppress(OSError):
        return rules.holders_among(os.listdir(folder), prefix)
    return []


def remote_holders(folder: Path, prefix: str = PREFIX) -> list[Holder]:
    """Return the holders whose file locks this process may not see, and begin to time them."""
    found = [one for one in holders(folder, prefix) if one.locks != locks_of(folder)]
    for one in found:
        seen_for_s(one)
    return found


def seen_for_s(holder: Holder) -> float:
    return now_s() - _first_seen_s.setdefault(holder, now_s())


def seems_alive(holder: Holder) -> bool:
    return holder.seems_alive(time.time(), seen_for_s(holder))


def watch(folders: Sequence[Path], prefix: str = PREFIX) -> Holder | None:
    """Return a remote holder once it renews its lease, or None once all such leases have ended."""
    earlier = set[Holder]()
    while True:
        began_s = now_s()
        found = [one for folder in folders for one in remote_holders(folder, prefix)]
        for one in found:
            if rules.has_renewed(one, earlier):
                for old in earlier.difference(found):  # a node may ask for ever
                    _first_seen_s.pop(old, None)
                return one
        if all(rules.has_expired(began_s - _first_seen_s.get(one, began_s)) for one in found):
            return None
        earlier.update(found)
        sleep(POLL_S)


def remove_expired(folder: Path) -> None:
    """Remove the leases that this process has seen expire, so that no other must wait again."""
    for one in remote_holders(folder):
        if rules.has_expired(seen_for_s(one)):
            with suppress(OSError):
                (folder / one.file_name()).unlink()


def host() -> str:
    return re.sub(r"[^A-Za-z0-9.-]", "-", os.uname().nodename)[:63]


def machine() -> str:
    network = ""
    with suppress(OSError):
        network = os.readlink("/proc/self/ns/net")
    return _digest(f"{_boot()} {network}")


def locks_of(folder: Path) -> str:
    if mount_of(folder).kind in rules.LOCAL_FILE_SYSTEMS:
        return rules.LOCAL
    return _digest(f"{_boot()} {device_of(folder)}")


@cache
def _boot() -> str:
    with suppress(OSError, subprocess.SubprocessError):
        if sys.platform == "darwin":
            command = ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"]
            return subprocess.check_output(command, text=True)
        return BOOT_ID.read_text()
    return host()


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:10]
