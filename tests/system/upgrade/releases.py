"""Installs two builds side by side, with a symlink that selects the active one."""

import io
import json
import os
import select
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.release import PROTOCOL, VERSION

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
OLD, NEW = "old", "new"
# The last release, 0.11.0. Every CI run takes a cluster from it, and a release is compared with it.
BASELINE = "b8aa1a7e"
COMMAND = "import sys; from dynamo_ray_cli.main import run; sys.exit(run())"
COMMAND_S = 200.0  # allows for a busy machine


def sources(build, folder):
    """Make a build importable from `folder`, and return the folder.

    `build` is None for this checkout, or a git commit; the test is skipped if that was not fetched.
    A number stands for a copy of this checkout that passes for so many releases later.
    """
    folder.mkdir()
    source = ROOT if build is None else folder / "archive"
    if isinstance(build, int):
        for package in "dynamo_ray", "cli":
            shutil.copytree(ROOT / package, source / package)
        file = source / "dynamo_ray/core/release.py"
        text = file.read_text().replace(f'"{VERSION}"', f'"{later_version(build)}"')
        file.write_text(text.replace(f"= {PROTOCOL}\n", f"= {PROTOCOL + build}\n"))
    elif build:
        command = ["git", "-C", str(ROOT), "archive", build, "dynamo_ray", "cli"]
        done = subprocess.run(command, capture_output=True, check=False)
        if done.returncode:
            pytest.skip(f"commit {build} is not available: the git history is shallow or missing")
        with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
            archive.extractall(source)
    (folder / "dynamo_ray").symlink_to(source / "dynamo_ray")
    (folder / "dynamo_ray_cli").symlink_to(source / "cli")
    return folder


def later_version(releases):
    major, minor, *_ = VERSION.split(".")
    return f"{major}.{int(minor) + releases}.0"


def build_c_library(place: Path) -> None:
    """Compile the C extension of the earlier release in `place`, as its installation would.

    pip would need a package index for its build tools, and would take longer to optimize the code.
    """
    native = place / "archive/dynamo_ray/native"
    flags = ["-shared", "-fPIC", "-std=c11", "-fwrapv", "-fvisibility=hidden", "-D_GNU_SOURCE"]
    flags += [f"-I{one}" for one in (native, place, sysconfig.get_path("include"))]
    code = "from dynamo_ray.native import sources; sources.print_header()"
    header = subprocess.check_output(
        [sys.executable, "-c", code], cwd=place, env=release(place), timeout=COMMAND_S
    )
    (place / "formats.h").write_bytes(header)
    library = native / f"_compiled{sysconfig.get_config_var('EXT_SUFFIX')}"
    command = [os.environ.get("CC", "cc"), *flags, *native.rglob("*.c"), "-o", library]
    subprocess.run(command, check=True, timeout=COMMAND_S)


def release(place: Path, **more: str) -> dict[str, str]:
    """Return the environment for a process that imports the release in `place`.

    Its HOME is a folder next to `place`.
    """
    # With this file, Ray's head asks no cloud's metadata server.
    home = place.with_name("user")
    if not home.exists():
        home.mkdir()
        (home / "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
    known = {name: text for name, text in os.environ.items() if name != "RAY_ADDRESS"}
    known.pop("PYTHONDONTWRITEBYTECODE", None)  # or each process would compile the whole release
    return {**known, "HOME": str(home), "PYTHONPATH": str(place), **more}


class Installed:
    """Two builds (see `sources`), side by side. New processes use the installed one."""

    def __init__(self, folder, old=None, new=None):
        self.folder = folder
        sources(old, folder / OLD)
        sources(new, folder / NEW)
        self.install(OLD)

    def install(self, release: str) -> None:
        """Make new processes use `release`."""
        aside = self.folder / "aside"
        aside.symlink_to(release)
        aside.replace(self.folder / "installed")

    def environment(self, name: str = "installed", **more: str) -> dict[str, str]:
        """Return the environment for a process that runs release `name`, or the installed one."""
        home = str(self.folder / "home")
        return release(self.folder / name, DYNAMO_RAY_HOME=home, **more)

    def dr(self, *words: str, code: int | None = 0, release: str = "installed") -> str:
        """Run the installed `dynamo-ray` and return its combined stdout and stderr."""
        done = subprocess.run(
            [sys.executable, "-c", COMMAND, *words],
            cwd=self.folder,
            env=self.environment(release),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_S,
            check=False,
            text=True,
        )
        assert code is None or done.returncode == code, done.stdout
        return done.stdout

    def python(self, release, code):
        """Run a program with one of the releases, and return its output."""
        command, environment = [sys.executable, "-c", code], self.environment(release)
        done = subprocess.run(
            command, cwd=self.folder, env=environment, capture_output=True, timeout=COMMAND_S
        )
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout.decode()

    def status(self, release="installed"):
        """Return the status that a release shows, also of an unhealthy cluster."""
        output = self.dr("status", "--json", code=None, release=release)
        return json.loads(output[output.index("{") :])

    @contextmanager
    def started(self, *options):
        """Run the cluster `carts` during the block."""
        data = str(self.folder / "data")
        self.dr("start", "carts", "--partitions", "16", "--data-dir", data, *options)
        try:
            yield self
        finally:
            self.dr("stop", "carts", "--yes")

    def place(self) -> tuple[list[str], str]:
        """Return the addresses and the client token of the started cluster."""
        profile = json.loads(next((self.folder / "home/clusters").iterdir()).read_text())
        return profile["addresses"], profile["token"]


class Working:
    """Runs a client of one release (working.py or sessions.py) in a subprocess."""

    def __init__(
        self, installed: Installed, release: str, who: str, script: str = "working.py"
    ) -> None:
        addresses, token = installed.place()
        where = {"ADDRESSES": ",".join(addresses), "TOKEN": token}
        self._process = subprocess.Popen(
            [sys.executable, str(HERE / script), who],
            env=installed.environment(release, **where),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        output = self._process.stdout
        assert output is not None
        if not select.select([output], [], [], COMMAND_S)[0] or output.readline() != "ready\n":
            self.kill()
            raise AssertionError(f"the {release} client did not start; see its stderr")

    def end(self) -> dict[str, Any]:
        """Let the client finish, and return its results."""
        output, _ = self._process.communicate(timeout=COMMAND_S)
        assert self._process.returncode == 0, "the client failed; see its stderr"
        return dict(json.loads(output))

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
