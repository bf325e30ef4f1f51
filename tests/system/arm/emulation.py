"""Builds a copy of the checkout for Arm, with conda-forge's Python for Arm under qemu-user."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
EMULATOR, COMPILER = "qemu-aarch64", "aarch64-linux-gnu-gcc"
PROGRAMS = EMULATOR, COMPILER, "micromamba"
LIBRARIES = "/usr/aarch64-linux-gnu"  # Debian installs them with the compiler
PYTHON = (ROOT / ".python-version").read_text().strip()
WHEELS = (
    "cloudpickle greenlet hypothesis msgpack numpy pyarrow pytest pytest-timeout PyYAML ray"
    " langgraph pydantic typer uvloop"
)
PLATFORMS = "manylinux_2_28_aarch64", "manylinux2014_aarch64"
# As in dynamo_ray/native/build.py, which cannot compile for another processor.
FLAGS = (
    "-O2 -std=c11 -fwrapv -fvisibility=hidden -includeobjects.h -D_GNU_SOURCE=1 -DNDEBUG"
    " -Wall -Wextra -Werror"
)


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=3000)
    assert not done.returncode, f"{command[0]} failed:\n{done.stdout[-6000:]}{done.stderr[-3000:]}"
    return done.stdout


def arm_python(folder: Path) -> Path:
    """Return a program that acts as Python on Arm. `folder` keeps it; nothing is installed."""
    python, system, site = folder / "python", folder / "system", folder / "site"
    pins = (ROOT / "constraints.txt").read_text() + WHEELS + PYTHON
    if (stamp := folder / "constraints.txt").exists() and stamp.read_text() == pins:
        return python
    shutil.rmtree(folder, ignore_errors=True)
    run(
        *("micromamba", "create", "--yes", "--no-pyc", "--platform=linux-aarch64", "-p", system),
        *("--override-channels", "--channel=conda-forge", f"python={PYTHON}", "libstdcxx"),
    )
    real = system / f"bin/python{PYTHON}"
    run(
        *(sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--only-binary=:all:"),
        *(f"--target={site}", f"--python-version={PYTHON}"),
        *(f"--platform={one}" for one in PLATFORMS),
        *("--constraint=constraints.txt", *WHEELS.split()),
    )
    # The script names itself as the executable, so that tests can start further processes.
    emulated = shlex.join(map(str, (EMULATOR, "-L", LIBRARIES, "-0", python, real)))
    home, packages = shlex.quote(str(system)), shlex.quote(str(site))
    variables = f'PYTHONHOME={home} PYTHONPATH={packages}:"$PWD/.editable"'
    python.write_text(f'#!/bin/sh\n{variables} exec {emulated} "$@"\n')
    python.chmod(0o755)
    stamp.write_text(pins)
    return python


def build(python: Path, copy: Path) -> None:
    """Copy the checkout to the folder `copy`, and compile the C library there."""
    for name in filter(os.path.isfile, (ROOT / one for one in run("git", "ls-files").splitlines())):
        (target := copy / name.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(name, target)
    header = run(python, "-c", "from dynamo_ray.native.sources import *; print_header()", cwd=copy)
    (copy / "formats.h").write_text(header)
    suffix = run(python, "-c", "import _imp; print(_imp.extension_suffixes()[0])").strip()
    native, headers = copy / "dynamo_ray/native", python.parent / "system/include"
    run(
        *(COMPILER, "-shared", "-fPIC", *FLAGS.split(), f"-I{copy}", f"-I{native}"),
        *(f"-isystem{one}" for one in headers.glob("python3*")),
        *sorted(native.rglob("*.c")),
        f"-o{native}/_compiled{suffix}",
    )
