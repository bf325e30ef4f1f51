"""Tests of the script that starts the workers of a Ray that dynamo_ray has started."""

import json
import shutil
import subprocess
import sys

import pytest

from dynamo_ray.ray_adapter import setup_worker

REPORT = "import os, sys; print({who!r}, os.environ.get('NAME'), *sys.argv[1:])"


def started(folder, language="PYTHON", **context):
    """Return the words that the worker prints, or Ray's script in its place."""
    (folder / "default_worker.py").write_text(REPORT.format(who="worker"))
    (folder / "rays.py").write_text(REPORT.format(who="Ray"))
    script = shutil.copy(setup_worker.__file__, folder)
    (folder / "setup_worker.py.usual").symlink_to(folder / "rays.py")
    context = {"env_vars": {"NAME": "value"}, "py_executable": sys.executable} | context
    program = folder / "default_worker.py" if language == "PYTHON" else "io.ray.DefaultWorker"
    words = [program, "--port=1", f"--language={language}"]
    words.append(f"--serialized-runtime-env-context={json.dumps(context)}")
    command = [sys.executable, script, *words]
    return subprocess.check_output(command, text=True, timeout=60).split()


def test_worker_that_needs_only_variables_starts_without_rays_script(tmp_path):
    assert started(tmp_path, command_prefix=[], container={}) == ["worker", "value", "--port=1"]


@pytest.mark.parametrize(
    "more",
    [
        {"command_prefix": ["cd", "folder", "&&"]},
        {"py_executable": "uv run"},
        {"env_vars": {"NAME": "${PATH}:more"}},
        {"field_of_a_later_release": 1},
        {"language": "JAVA"},
    ],
)
def test_any_other_worker_is_left_to_rays_script(tmp_path, more):
    words = started(tmp_path, **more)
    assert words[:2] == ["Ray", "None"] and words[3] == "--port=1"
