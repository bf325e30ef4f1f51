"""Installs two releases side by side, with a symlink that selects the active one."""

import json
import os
import runpy
import select
import subprocess
import sys
import sysconfig
import tarfile
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.actors.ray_cluster.offline_ray import RAY_COMMAND

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
OLD, NEW = "old", "new"
# The output of `git archive 6de7724 dynamo_ray cli pyproject.toml`. Never regenerate it.
FIRST_RELEASE = ROOT / "tests/stored/release-0.1.0.tar.xz"
# The commit of each release to test against. Release 0.1.0 is stored in tests/stored.
COMMITS = {
    "0.1.0": "",
    "0.2.0": "8137f47",
    "0.3.0": "5900ce4",
    "0.4.0": "68a73d2",
    "0.5.0": "4883f88",
    "0.6.0, level 5": "c3ef2f1a",
    "0.6.0, level 8": "c8b8007c",
    "0.7.0.dev0": "41baebcf",
    "0.7.0": "b1938593",
    "0.8.0": "20d7e95d",
    "0.9.0": "7cc9c4f9",
    "0.10.0": "2176f017",
}
# The last release. Every CI run upgrades a cluster from it, and a release is compared with it.
BASELINE = COMMITS["0.10.0"]
COMMAND = "import sys; from dynamo_ray_cli.main import run; sys.exit(run())"
COMMAND_S = 200.0  # allows for a busy machine
# Earlier releases run the plain `ray start`, which contacts other machines. Python runs this code
# at startup, and so switches to this checkout's command. Any other `ray start` fails.
OFFLINE_RAY = f"""
import os, sys
if sys.orig_argv[1:3] == [{str(Path(sys.executable).with_name("ray"))!r}, "start"]:
    os.execv(sys.executable, [*{RAY_COMMAND!r}, *sys.orig_argv[2:]])
is_offline = " ".join(sys.orig_argv[2:4]).endswith("/offline_ray.py start")  # since 0.7.0.dev0
if is_offline and sys.orig_argv[2] != {RAY_COMMAND[-1]!r}:
    os.execv(sys.executable, [*{RAY_COMMAND!r}, *sys.orig_argv[3:]])

def refuse_ray_start(event, arguments):
    if event == "import" and arguments[0].startswith("ray.scripts"):
        sys.exit(f"{{sys.orig_argv}} would contact other machines; add it to OFFLINE_RAY")

if "start" in sys.orig_argv and {RAY_COMMAND[-1]!r} not in sys.orig_argv:
    sys.addaudithook(refuse_ray_start)
"""


def sources(commit: str | None, folder: Path) -> Path:
    """Make a release importable from `folder`, and return the folder.

    `commit` is None for this checkout, "" for release 0.1.0, or a git commit. The test is skipped
    if that commit was not fetched.
    """
    folder.mkdir()
    source = ROOT
    if commit is not None:
        source = folder / "archive"
        source.mkdir()
        if commit:
            archived = folder / "archive.tar"
            command = ["git", "-C", str(ROOT), "archive", "-o", str(archived), commit]
            done = subprocess.run([*command, "dynamo_ray", "cli"], capture_output=True, check=False)
            if done.returncode:
                pytest.skip(
                    f"commit {commit} is not available: the git history is shallow or missing"
                )
        with tarfile.open(archived if commit else FIRST_RELEASE) as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)  # not in 3.11.2
            archive.extractall(source)
        (folder / "sitecustomize.py").write_text(OFFLINE_RAY)
    (folder / "dynamo_ray").symlink_to(source / "dynamo_ray")
    (folder / "dynamo_ray_cli").symlink_to(source / "cli")
    return folder


def build_c_library(place: Path) -> None:
    """Compile the C extension of the earlier release in `place`, as its installation would.

    pip would need a package index for its build tools, and would take longer to optimize the code.
    """
    native = place / "archive/dynamo_ray/native"
    flags = ["-shared", "-fPIC", "-std=c11", "-fwrapv", "-fvisibility=hidden", "-D_GNU_SOURCE"]
    flags += [f"-I{one}" for one in (native, place, sysconfig.get_path("include"))]
    if "def print_header" in (native / "sources.py").read_text():
        name, code = "_compiled", "from dynamo_ray.native import sources; sources.print_header()"
        header = subprocess.check_output(
            [sys.executable, "-c", code], cwd=place, env=release(place), timeout=COMMAND_S
        )
        (place / "formats.h").write_bytes(header)
    else:  # 0.6.0
        name, sources = "_lane", runpy.run_path(str(native / "sources.py"))
        flags.append(f"-DSOURCES={sources['checksum_of'](native)}")
    library = native / f"{name}{sysconfig.get_config_var('EXT_SUFFIX')}"
    command = [os.environ.get("CC", "cc"), *flags, *native.rglob("*.c"), "-o", library]
    subprocess.run(command, check=True, timeout=COMMAND_S)


def release(place: Path, **more: str) -> dict[str, str]:
    """Return the environment for a process that imports the release in `place`.

    Its HOME is a folder next to `place`.
    """
    # OFFLINE_RAY does not cover a head that ray.init starts. With this file, such a head asks no
    # cloud's metadata server.
    home = place.with_name("user")
    if not home.exists():
        home.mkdir()
        (home / "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
    known = {name: text for name, text in os.environ.items() if name != "RAY_ADDRESS"}
    known.pop("PYTHONDONTWRITEBYTECODE", None)  # or each process would compile the whole release
    return {**known, "HOME": str(home), "PYTHONPATH": str(place), **more}


class Installed:
    """An earlier release and this checkout, side by side. New processes use the installed one."""

    def __init__(self, folder: Path, commit: str = "") -> None:
        self.folder = folder
        sources(commit, folder / OLD)
        sources(None, folder / NEW)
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

    def dr(self, *words: str, code: int | None = 0) -> str:
        """Run the installed `dynamo-ray` and return its combined stdout and stderr."""
        done = subprocess.run(
            [sys.executable, "-c", COMMAND, *words],
            cwd=self.folder,
            env=self.environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_S,
            check=False,
            text=True,
        )
        assert code is None or done.returncode == code, done.stdout
        return done.stdout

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
