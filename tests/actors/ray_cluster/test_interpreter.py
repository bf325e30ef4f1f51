"""Tests that a launched Ray gets a Python that outlives `uv run`."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZipFile

import pytest
from uv import find_uv_bin

from dynamo_ray.actors.ray_cluster import interpreter
from dynamo_ray.errors import BadRequestError

COPY = """
import pathlib, sys
from dynamo_ray.actors.ray_cluster import interpreter
interpreter.check_packages_last()
print(sys.executable, interpreter.lasting_copy(pathlib.Path.cwd()))
"""


@pytest.mark.extended
def test_copy_of_uvs_environment_has_its_packages_after_uv_has_ended(tmp_path):
    info = "extra-1.dist-info"
    with ZipFile(wheel := tmp_path / "extra-1-py3-none-any.whl", "w") as file:
        file.writestr("extra.py", "")
        file.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: extra\nVersion: 1\n")
        file.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        file.writestr(f"{info}/RECORD", "")
    uv = [find_uv_bin(), "run", "--offline", "--no-project", "--python", sys.executable]
    options = {"cwd": tmp_path, "timeout": 200, "text": True}
    options["env"] = os.environ | {"UV_CACHE_DIR": str(tmp_path / "cache")}
    output = subprocess.check_output([*uv, "--with", wheel, "python", "-c", COPY], **options)
    temporary, lasting = output.split()
    assert not Path(temporary).exists()
    subprocess.check_call([lasting, "-c", "import extra, dynamo_ray"], **options)


def test_ordinary_environment_is_not_copied(tmp_path):
    assert interpreter.lasting_copy(tmp_path) == "" and not any(tmp_path.iterdir())


def test_packages_that_uv_deletes_are_refused_unless_a_program_goes_on(monkeypatch, caplog):
    prefix = "/cache/builds-v0/.tmp123456"
    monkeypatch.setattr(sys, "prefix", prefix)
    monkeypatch.setattr(
        interpreter, "find_spec", lambda _: SimpleNamespace(origin=f"{prefix}/x.py")
    )
    monkeypatch.setattr(interpreter, "command_of", lambda _: b"/bin/uv\0run\0--isolated")
    with pytest.raises(BadRequestError, match="--isolated"):
        interpreter.check_packages_last()
    monkeypatch.setattr(interpreter, "command_of", lambda _: b"python\0-m\0pytest")
    interpreter.check_packages_last()
    assert "no member could restart" in caplog.text


def test_member_names_its_missing_python(monkeypatch):
    assert interpreter.advice() == []
    monkeypatch.setattr(sys, "executable", "/gone/bin/python")
    assert "/gone/bin/python, no longer exists" in interpreter.advice()[0]
