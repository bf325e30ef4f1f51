"""The pinned clients and their source distributions, installed under build/."""

import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
BUILD = HERE.parents[2] / "build/redis-clients"
PYTHON = BUILD / f"venv-3.{sys.version_info.minor}/bin/python"
NODE = BUILD / "node"

PYPI_VERSIONS = dict(re.findall(r"(?m)^([\w-]+)==(\S+)", (HERE / "requirements.txt").read_text()))
NPM_VERSIONS = json.loads((HERE / "node/package.json").read_text())["dependencies"]


def install_python_clients() -> None:
    if not PYTHON.exists():
        subprocess.run([sys.executable, "-m", "venv", PYTHON.parents[1]], check=True)
    _pip("install", "--requirement", HERE / "requirements.txt")


def install_node_clients() -> None:
    """Install npm's packages, and copy the tests beside them, where Node looks for imports."""
    if not shutil.which("npm"):
        sys.exit("npm was not found; install Node.js 26 or newer.")
    shutil.copytree(HERE / "node", NODE, dirs_exist_ok=True)
    options = ["--loglevel=error", "--no-audit", "--no-fund", "--ignore-scripts"]
    subprocess.run(["npm", "install", *options], cwd=NODE, check=True, stdout=subprocess.DEVNULL)


def source_of(package: str) -> Path:
    """Return the folder of a package's source distribution, downloading it if necessary."""
    version = PYPI_VERSIONS[package]
    folder = BUILD / f"{package}-{version}"
    if not folder.exists():
        with tempfile.TemporaryDirectory(dir=BUILD) as scratch:
            wanted = f"{package}=={version}"
            _pip("download", "--no-deps", "--no-binary", package, "--dest", scratch, wanted)
            (archive,) = Path(scratch).iterdir()
            with tarfile.open(archive) as tar:
                tar.extractall(scratch, filter="data")
            Path(scratch, archive.name.removesuffix(".tar.gz")).rename(folder)
    return folder


def _pip(*arguments: str | Path) -> None:
    options = ["--quiet", "--disable-pip-version-check", "--no-input"]
    subprocess.run([PYTHON, "-m", "pip", *options, *arguments], check=True)
