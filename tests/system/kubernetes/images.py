"""Builds the images for the tests with buildah, without a registry.

The base is what `python:3.14-slim` is too: a minimal Debian, with a Python in /usr/local.
"""

import shutil
import sys
import tomllib
from pathlib import Path

from tests.system.kubernetes.platform import PAUSE, run

ROOT = Path(__file__).parents[3]
BASE = "localhost/base:3.14"
FIRST, SECOND, OTHER_RAY = (f"localhost/dynamo-ray:{tag}" for tag in ("1", "2", "other-ray"))
ANOTHER_RAY = "2.58.0"  # below the required release, because there is no later one to use
PAUSE_C = """
#include <signal.h>
#include <unistd.h>
int main(void) { signal(SIGCHLD, SIG_IGN); signal(SIGTERM, _exit); for (;;) pause(); }
"""
# Debian comes from wherever this computer gets it.
SOURCES = Path("/etc/apt/sources.list")


class Images:
    """Builds in `folder`, and keeps the base there for later runs."""

    def __init__(self, folder):
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def archive(self, image):
        return self.folder / f"{image.rpartition('/')[2].replace(':', '-')}.tar"

    def build_all(self):
        self._build_pause()
        if not self._buildah("images", "--quiet", BASE, check=False).stdout:
            self._build_base()
        self._build(FIRST, ROOT / "deploy/Dockerfile", ROOT)
        other_ray = f"pip install --no-cache-dir --no-deps ray=={ANOTHER_RAY}"
        self._derive(OTHER_RAY, f"USER 0\nRUN {other_ray}\nUSER 1000")
        self._buildah("rmi", "--prune")

    def _buildah(self, *words, **options):
        places = "--root", self.folder / "store", "--runroot", self.folder / "running"
        return run("buildah", *places, "--storage-driver=overlay", *words, timeout=1200, **options)

    def _save(self, image):
        self.archive(image).unlink(missing_ok=True)
        self._buildah("push", image, f"docker-archive:{self.archive(image)}:{image}")

    def _from_folder(self, image, folder, *config):
        container = self._buildah("from", "scratch").stdout.strip()
        self._buildah("copy", container, folder, "/")
        self._buildah("config", *config, container)
        self._buildah("commit", "--rm", container, image)
        shutil.rmtree(folder)

    def _build_pause(self):
        (folder := self.folder / "pause").mkdir(exist_ok=True)
        run("gcc", "-static", "-Os", "-xc", "-", "-o", folder / "pause", input=PAUSE_C)
        self._from_folder(PAUSE, folder, "--entrypoint", '["/pause"]', "--user=65535")
        self._save(PAUSE)

    def _build_base(self):
        shutil.rmtree(folder := self.folder / "base", ignore_errors=True)
        sources = [*SOURCES.with_name("sources.list.d").glob("debian.*")] or [SOURCES]
        run("mmdebstrap", "--variant=minbase", "--include=ca-certificates", "", folder, *sources)
        python = self.folder / "python"
        shutil.rmtree(python, ignore_errors=True)
        run(
            *("micromamba", "create", "--yes", "--prefix", python, "--always-copy"),
            *("--relocate-prefix", "/usr/local", "--override-channels", "--channel=conda-forge"),
            *("python=3.14", "pip"),
        )
        run("cp", "--archive", f"{python}/.", folder / "usr/local")
        shutil.rmtree(python)
        for unused in folder.glob("usr/local/lib/**/*.a"):  # each host unpacks the whole image
            unused.unlink()
        self._from_folder(BASE, folder, "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")

    def _build(self, image, dockerfile, context):
        wheels = self._wheels()
        (settings := self.folder / "pip.conf").write_text(
            "[global]\nno-index=1\nfind-links=/wheels"
        )
        self._buildah(
            *("build", "--isolation=chroot", "--layers", "--pull-never", "--tag", image),
            *("--volume", f"{wheels}:/wheels:ro", "--volume", f"{settings}:/etc/pip.conf:ro"),
            *("--build-arg", f"BASE={BASE}", "--file", dockerfile, context),
        )
        self._save(image)

    def _derive(self, image, lines):
        (context := self.folder / "derived").mkdir(exist_ok=True)
        (context / "Dockerfile").write_text(f"FROM {FIRST}\n{lines}\n")
        self._build(image, context / "Dockerfile", context)

    def _wheels(self):
        """Download the packages with this computer's settings, which the build does not have."""
        project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
        wanted = project["project"]["dependencies"] + project["build-system"]["requires"]
        wanted += project["project"]["optional-dependencies"]["lua"]
        stamp, wheels = self.folder / "wheels.txt", self.folder / "wheels"
        key = repr([wanted, ANOTHER_RAY]) + (ROOT / "constraints.txt").read_text()
        if not stamp.exists() or stamp.read_text() != key:
            download = [sys.executable, "-m", "pip", "download", "--dest", wheels]
            download += ["--python-version=3.14", "--only-binary=:all:"]
            run(*download, "--constraint", ROOT / "constraints.txt", *wanted)
            run(*download, "--no-deps", f"ray=={ANOTHER_RAY}")
            stamp.write_text(key)
        return wheels
