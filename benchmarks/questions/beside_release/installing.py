"""Installs a commit, or this checkout, into an environment of its own under build/releases."""

import os
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
INSTALL_S = 600


def full_name(commit: str) -> str | None:
    """Return the hash of a commit or tag, or None if this clone lacks it."""
    command = ["git", "-C", str(ROOT), "rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}"]
    return subprocess.run(command, capture_output=True, text=True).stdout.strip() or None


def installed(commit: str | None) -> str:
    """Return an interpreter that has the commit with this hash, or for None this checkout's files.

    All get their dependencies from the running interpreter, so that only our code differs.
    """
    folder = ROOT / "build/releases" / f"{commit or 'checkout'}-{sys.implementation.cache_tag}"
    python, complete = str(folder / "bin/python"), folder / "complete"
    if commit and complete.exists():
        return python
    venv.create(folder, clear=True, symlinks=True)
    source = f"git+{ROOT.as_uri()}@{commit}" if commit else str(ROOT)
    command = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-deps"]
    environment = os.environ | {"DYNAMO_RAY_NATIVE": "1", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    if subprocess.run([*command, source], env=environment, timeout=INSTALL_S).returncode:
        raise SystemExit(f"{source} could not be installed; see pip's error above")
    own = sysconfig.get_path("purelib", vars={"base": str(folder)})
    Path(own, "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    complete.touch()
    return python
