"""A container with real limits, and with a disk that can lose power.

It has its own processes, mounts, /tmp and boot id, and a network with only the loopback device.
Its disk is an image that is mounted only inside, so the kernel frees it with the last process.
"""

import fcntl
import json
import os
import shlex
import shutil
import struct
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, Self

import pytest

ROOT = Path(__file__).parents[3]
DISK = "/tmp/disk"  # where the container sees its image
CGROUPS = Path("/sys/fs/cgroup")
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin:/sbin"
NAMESPACES = "--pid", "--mount", "--net"
# FS_IOC_SHUTDOWN, and its flag to write neither the journal nor any data.
SHUT_DOWN, WITHOUT_FLUSH = 0x8004587D, struct.pack("I", 2)


def until(condition: Callable[[], Any], timeout_s: float = 200) -> Any:
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within {timeout_s} s: {condition}"
        time.sleep(0.1)
    return result


def call(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=120, env={"PATH": PATH})


def require(*programs: str) -> None:
    """Skip the test unless this process can make containers, and has these further programs."""
    if sys.platform != "linux" or os.geteuid():
        pytest.skip("needs root on Linux")
    needed = "unshare", "nsenter", "setpriv", "ip", *programs
    if missing := [one for one in needed if not shutil.which(one, path=PATH)]:
        pytest.skip(f"needs {', '.join(missing)}")
    if (done := call("unshare", *NAMESPACES, "--fork", "--mount-proc", "true")).returncode:
        pytest.skip(f"needs namespaces: {done.stderr.strip()}")


def new_image(path: Path, kind: str) -> Path:
    """Make an image of an empty file system. Skips the test if the system cannot mount it."""
    require(f"mkfs.{kind}", "losetup")
    with path.open("xb") as file:
        file.truncate(2 << 30)
    call(f"mkfs.{kind}", "-q", path).check_returncode()
    if (done := call("unshare", "--mount", "mount", "-o", "loop", path, path.parent)).returncode:
        pytest.skip(f"needs loop devices and {kind}: {done.stderr.strip()}")
    _wait_until_free(path)
    return path


def _wait_until_free(image: Path) -> None:
    until(lambda: not call("losetup", "--associated", image).stdout)


def is_mount_of(fd: int, image: Path) -> bool:
    """Return whether an open folder lies on a loop device that is backed by `image`."""
    device = os.fstat(fd).st_dev
    backing = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
    return backing.exists() and backing.read_text().strip() == str(image.resolve())


class Limits:
    """New cgroups below those of this process. Skips the test if it cannot have them."""

    def __init__(self, mib: int, cores: int) -> None:
        self.groups: dict[str, Path] = {}
        self._mib, self._cores = mib, cores

    def __enter__(self) -> Self:
        require()
        lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
        own = {kind: path.lstrip("/") for _, kinds, path in lines for kind in kinds.split(",")}
        self._is_v1, name = "memory" in own, f"dynamo-ray-test-{uuid.uuid4().hex[:8]}"
        quota = self._cores * 100_000
        if self._is_v1:
            values = {"memory.limit_in_bytes": self._mib << 20, "memory.swappiness": 0}
            values |= {"cpu.cfs_period_us": 100_000, "cpu.cfs_quota_us": quota}
        else:
            values = {
                "memory.max": self._mib << 20,
                "memory.swap.max": 0,
                "cpu.max": f"{quota} 100000",
            }
        try:
            for kind in ("memory", "cpu"):
                group = CGROUPS / (f"{kind}/{own[kind]}" if self._is_v1 else own[""]) / name
                if group not in self.groups.values():
                    group.mkdir()
                self.groups[kind] = group
            for file, value in values.items():
                (self.groups[file.partition(".")[0]] / file).write_text(str(value))
        except (OSError, KeyError) as error:
            self.__exit__()
            pytest.skip(f"needs child cgroups with the controllers memory and cpu: {error}")
        return self

    def __exit__(self, *_: object) -> None:
        for group in {*self.groups.values()}:
            until(lambda group=group: not (group / "cgroup.procs").read_text())
            group.rmdir()

    @property
    def kills(self) -> int:
        """How many processes the kernel has killed for memory."""
        file = self.groups["memory"] / ("memory.oom_control" if self._is_v1 else "memory.events")
        return int(dict(map(str.split, file.read_text().splitlines()))["oom_kill"])


class Container:
    """Runs during a `with` block, and can do so again. `folder` is its /tmp."""

    def __init__(self, folder: Path, image: Path | None = None, limits: Limits | None = None):
        self.folder, self._image = folder, image
        self._commands: list[subprocess.Popen[str]] = []
        groups = {*limits.groups.values()} if limits else ()
        joining = "".join(f"echo $$ > {shlex.quote(f'{one}/cgroup.procs')}; " for one in groups)
        self._joined = "sh", "-ec", f'{joining}exec "$@"', "sh"
        self._environment = {"PATH": PATH, "HOME": "/tmp/home", "LANG": "C.UTF-8"}
        self._environment["PYTHONPATH"] = f"{ROOT}:{ROOT}/.editable"
        (folder / "home").mkdir(parents=True)
        # Without this file, Ray asks a cloud's metadata service what kind of cluster it is in.
        (folder / "home/ray_bootstrap_config.yaml").write_text("max_workers: 0\n")

    def __enter__(self) -> Self:
        (self.folder / "boot_id").write_text(f"{uuid.uuid4()}\n")
        steps: list[tuple[str | Path, ...]] = [("ip", "link", "set", "lo", "up")]
        for needed in {ROOT, Path(sys.prefix), Path(sys.base_prefix)}:
            if needed.is_relative_to("/tmp"):
                inside = self.folder / needed.relative_to("/tmp")
                steps += [("mkdir", "-p", inside), ("mount", "--bind", needed, inside)]
        if self._image is not None:
            inside = self.folder / Path(DISK).name
            steps += [("mkdir", "-p", inside), ("mount", "-o", "loop", self._image, inside)]
        steps.append(("mount", "--rbind", self.folder, "/tmp"))
        steps.append(("mount", "--bind", "/tmp/boot_id", "/proc/sys/kernel/random/boot_id"))
        script = "; ".join(shlex.join(map(str, step)) for step in steps)
        # The first process reaps orphans. It ends with this process, and takes all others along.
        init = "bash", "-ec", f"{script}; touch /tmp/booted; sleep infinity & wait"
        unshare = "unshare", *NAMESPACES, "--fork", "--mount-proc", "--kill-child"
        (booted := self.folder / "booted").unlink(missing_ok=True)
        self._outer = subprocess.Popen(
            [*self._joined, "setpriv", "--pdeathsig=KILL", *unshare, *init], env=self._environment
        )
        try:
            until(lambda: booted.exists() or self._outer.poll() is not None)
            pid = self._outer.pid
            self._init = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._outer.kill()
        while self._commands:
            self._commands.pop().wait(120)
        self._outer.wait(120)
        if self._image is not None:
            _wait_until_free(self._image)

    def path(self, inside: str) -> Path:
        return Path(f"/proc/{self._init}/root{inside}")

    def cut_power(self) -> None:
        """Make the disk lose all that is not synced, and take no more. Leave the block next."""
        fd = os.open(self.path(DISK), os.O_RDONLY | os.O_DIRECTORY)
        try:
            if self._image is None or not is_mount_of(fd, self._image):
                raise RuntimeError(f"{DISK} is not the container's image, so it is left alone")
            fcntl.ioctl(fd, SHUT_DOWN, WITHOUT_FLUSH)
        finally:
            os.close(fd)

    def spawn(self, *command: str, output: IO[str]) -> subprocess.Popen[str]:
        entered = *self._joined, "nsenter", f"--target={self._init}", *NAMESPACES, *command
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        self._commands.append(subprocess.Popen(entered, env=self._environment, **streams))
        return self._commands[-1]

    def run(self, *command: str, codes: tuple[int, ...] = (0,)) -> str:
        # Not a pipe, which the daemons that a command starts would keep open.
        with (self.folder / "output").open("w+") as output:
            code = self.spawn(*command, output=output).wait(600)
            output.seek(0)
            text = output.read()
        assert code in codes, f"{command} exited with {code}:\n{text}"
        return text

    def dr(self, line: str) -> str:
        return self.run("dynamo-ray", *line.split())

    def node_status(self) -> dict[str, Any]:
        """Return the status of the cluster's only node, even if the cluster is degraded."""
        text = self.run("sh", "-c", "dynamo-ray status --json 2>/dev/null", codes=(0, 9))
        return json.loads(text)["nodes"][0]
