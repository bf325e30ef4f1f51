"""Emulates hosts on this machine, each with its own network, process table and disk.

A host is a set of Linux namespaces. Its init is process 1, and all its processes die with it. Its
/tmp, home and /var/lib are private folders. The hosts are connected by a bridge, "switch", in an
isolated network namespace. A second bridge, "beside", connects hosts that are split from the rest.
A host with a slow link is connected through cable.py.

So hosts have the addresses and paths of cluster.yaml, cannot reach this machine's network, and
cannot see or kill processes outside themselves.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.system.machines.cable import Quality

ROOT = Path(__file__).resolve().parents[3]
CABLE = str(Path(__file__).with_name("cable.py"))
HOME = str(Path.home())
# Paths that a host shares with this machine, even if they are inside its private folders.
SHARED = [str(ROOT), sys.prefix, sys.base_prefix]
RUN_S = 120.0
# Starts an sshd in a host, which accepts root logins with the key of the host `desk`.
SSHD = """
set -e
mkdir -p /run/sshd ~/.ssh
ssh-keygen -q -t ed25519 -N "" -f ~/.ssh/host_key
cat > ~/.ssh/sshd_config <<END
ListenAddress {address}
HostKey ~/.ssh/host_key
PermitRootLogin prohibit-password
PasswordAuthentication no
UsePAM no
PrintMotd no
END
sed -i "s#~#$HOME#" ~/.ssh/sshd_config
/usr/sbin/sshd -f ~/.ssh/sshd_config -E ~/.ssh/log
"""
SETUP = """
set -e
hostname "$1"; folder="$2"; home="$3"; shift 3
mount --make-rprivate /
mount -t tmpfs tmpfs /mnt
mkdir /mnt/tmp /mnt/home /mnt/lib
for own in tmp home lib; do mount --bind "$folder/$own" /mnt/$own; done
i=0; for kept in "$@"; do i=$((i + 1)); mkdir /mnt/$i; mount --bind "$kept" /mnt/$i; done
mount --bind /mnt/tmp /tmp
mount --bind /mnt/home "$home"
mount --bind /mnt/lib /var/lib
# No name server can be reached, and waiting for one makes Ray's start time out.
[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
i=0; for kept in "$@"; do i=$((i + 1)); mkdir -p "$kept"; mount --bind /mnt/$i "$kept"; done
echo ready
cd /
while :; do sleep 86400 & wait; done
"""
PROFILE = f"""
export PATH={Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin
export PYTHONPATH={ROOT}:{ROOT / ".editable"}
export RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=
"""


NEEDED = {"ip": "iproute2", "unshare": "util-linux"}
SSH_NEEDED = {
    "ssh": "openssh-client",
    "/usr/sbin/sshd": "openssh-server",
    "rsync": "rsync",
    "sudo": "sudo",
}


def missing(programs: dict[str, str] = NEEDED) -> list[str]:
    """List what this machine lacks to emulate hosts. The list is empty if nothing is missing.

    `programs` maps each required program to the package that provides it.
    """
    found = []
    if sys.platform != "linux":
        return ["Linux, for namespaces"]
    if os.geteuid() != 0:
        found.append("root, to make namespaces (sudo make cluster-test)")
    for program, package in programs.items():
        if shutil.which(program) is None:
            found.append(f"the program {program} (package {package})")
    if not found:
        done = subprocess.run(
            ["unshare", "--net", "--pid", "--mount", "--uts", "--fork", "--mount-proc", "true"],
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            found.append(f"the right to make namespaces ({done.stderr.strip()})")
    return found


class Host:
    """An emulated host. `pid` is the pid of its init process, as seen from outside."""

    def __init__(self, name: str, address: str, folder: Path, switch: int) -> None:
        self.name, self.address, self.folder, self.switch = name, address, folder, switch
        for own in ("tmp", "home", "lib"):
            (folder / own).mkdir(parents=True, exist_ok=True)
        (folder / "tmp").chmod(0o1777)
        for script in (".profile", ".bashrc"):
            (folder / "home" / script).write_text(PROFILE)
        # `ray up` creates this file. Without it, Ray's head looks for cloud metadata servers.
        (folder / "home" / "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
        self.pid = 0
        self.power_on()

    def power_on(self) -> None:
        """Boot the host and connect it to the switch. Its folders keep their contents."""
        apart = ["--net", "--pid", "--mount", "--uts", "--mount-proc", "--fork", "--kill-child"]
        given = [self.name, str(self.folder), HOME, *SHARED]
        self.process = subprocess.Popen(
            ["unshare", *apart, "bash", "-c", SETUP, "init", *given],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == "ready\n", f"host {self.name} did not start"
        self.pid = child(self.process.pid)
        wire = ["type", "veth", "peer", "name", "eth0", "netns", str(self.pid)]
        self._link("add", "name", self.name, *wire)
        self._wire("master", "switch", "up")
        # The route is a dummy. Programs such as Ray use it to find their own address.
        for what in (
            f"addr add {self.address}/24 dev eth0",
            "link set lo up",
            "link set eth0 up",
            "route add default dev eth0",
        ):
            self.run(f"ip {what}")

    def command(self, line: str) -> list[str]:
        """Return the argv that runs `line` in a login shell on the host."""
        inside = ["nsenter", "-t", str(self.pid), "--net", "--pid", "--mount", "--uts"]
        kept = {k: v for k, v in os.environ.items() if not k.startswith(("RAY_", "PYTHON"))}
        env = [f"{name}={value}" for name, value in {**kept, "HOME": HOME}.items()]
        return [*inside, "env", "-i", *env, "bash", "--login", "-c", line]

    def run(self, line: str, timeout_s: float = RUN_S) -> str:
        """Run a shell command on the host and return its stdout. Assert that it succeeds."""
        return _ran(self.command(line), timeout_s)

    def begin_sshd(self, public_key: str) -> None:
        """Start sshd on the host and authorize `public_key`."""
        self.run(SSHD.format(address=self.address))
        keys = self.folder / "home/.ssh/authorized_keys"
        keys.write_text(public_key)
        keys.chmod(0o600)

    def refused(self, line: str, timeout_s: float = RUN_S) -> str:
        """Run a shell command that must fail, and return its stderr."""
        done = _done(self.command(line), timeout_s)
        assert done.returncode != 0, done.stdout
        return done.stderr

    def pids(self) -> list[int]:
        """Return the pids of the host's processes, except init."""
        table = os.readlink(f"/proc/{self.pid}/ns/pid")
        assert table != os.readlink("/proc/self/ns/pid")
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.readlink(entry / "ns" / "pid") == table:
                    found.append(int(entry.name))
        return sorted(set(found) - {self.pid})

    def crash(self) -> None:
        """Kill all processes on the host. Its network stays up and refuses connections."""
        while left := self.pids_running():
            for pid in left:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.05)

    def pids_running(self) -> list[int]:
        """Return the pids of the host's live processes, except init and its `sleep`."""
        return [pid for pid in self.pids() if _command(pid) not in ("", "sleep")]

    def unplug(self) -> None:
        """Disconnect the host, so that packets to and from it are silently dropped."""
        self._wire("down")

    def plug(self) -> None:
        """Reconnect an unplugged host."""
        self._wire("up")

    def split_off(self) -> None:
        """Move the host to the second bridge, where only other split-off hosts can reach it."""
        self._wire("master", "beside")

    def rejoin(self) -> None:
        """Move the host back to the main switch."""
        self._wire("master", "switch")

    @contextmanager
    def slow(self, quality: Quality) -> Iterator[None]:
        """Degrade the host's link to `quality` inside the block, keeping its connections."""
        side, ends = f"{self.name}-side", (f"{self.name}-near", f"{self.name}-far")
        cable = subprocess.Popen(
            [*self._switch(), sys.executable, CABLE, *ends, *map(str, quality)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            assert cable.stdout is not None
            assert cable.stdout.readline() == b"ready\n"
            self._link("add", side, "type", "bridge")
            self._link("set", side, "up")
            for end, bridge in zip(ends, (side, "switch"), strict=True):
                self._link("set", end, "master", bridge, "up")
            self._wire("master", side)
            yield
            self.rejoin()
            self._link("del", side)
        finally:
            cable.communicate()

    def _wire(self, *state: str) -> None:
        self._link("set", self.name, *state)

    def _link(self, *words: str) -> None:
        _ran([*self._switch(), "ip", "link", *words])

    def _switch(self) -> list[str]:
        return ["nsenter", "-t", str(self.switch), "-n"]

    def power_off(self) -> None:
        """Kill the host, removing its link first so that peers get no connection resets."""
        if self.process.poll() is None:
            _done([*self._switch(), "ip", "link", "del", self.name], RUN_S)
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
            self.process.wait(20)
        if self.process.stdout:
            self.process.stdout.close()


@contextmanager
def switched(folder: Path, addresses: dict[str, str]) -> Iterator[dict[str, Host]]:
    """Create hosts with these names and addresses on one switch, and destroy them on exit."""
    switch = subprocess.Popen(
        ["unshare", "--net", "--fork", "--kill-child", "sleep", "86400"], stderr=subprocess.DEVNULL
    )
    hosts: dict[str, Host] = {}
    try:
        while not (inner := child(switch.pid)) or _command(inner) != "sleep":
            time.sleep(0.02)
        inside = ["nsenter", "-t", str(inner), "-n", "ip", "link"]
        for bridge in ("switch", "beside"):
            _ran([*inside, "add", bridge, "type", "bridge"])
            _ran([*inside, "set", bridge, "up"])
        for name, address in addresses.items():
            hosts[name] = Host(name, address, folder / name, inner)
        yield hosts
    finally:
        for host in hosts.values():
            host.power_off()
        if inner := child(switch.pid):
            os.kill(inner, signal.SIGKILL)
        switch.kill()
        switch.wait(20)


def child(pid: int) -> int:
    """Return the pid of a process's only child, or 0 if it has none."""
    try:
        found = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:
        return 0
    return int(found[0]) if found else 0


def _command(pid: int) -> str:
    """Return the name of a process's program, or "" if it has exited."""
    try:
        return Path(Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[0].decode()).name
    except OSError:
        return ""


def _done(command: list[str], timeout_s: float) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )


def _ran(command: list[str], timeout_s: float = RUN_S) -> str:
    done = _done(command, timeout_s)
    assert done.returncode == 0, f"{command[-1]}\n{done.stdout[-2000:]}\n{done.stderr[-3000:]}"
    return done.stdout
