"""Tests that a missing, disabled or outdated C library is reported, and Python is used instead."""

import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from dynamo_ray import native
from dynamo_ray.admin.status import status
from dynamo_ray.native import ENVIRONMENT, module, sources
from tests.native.node_paths import compiled
from tests.support.loopback import Loopback, run


@compiled
def test_fast_path_is_unavailable_if_turned_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ENVIRONMENT, "0")
    assert module() is None and native.why_unused() == f"{ENVIRONMENT}=0 is set"


@compiled
def test_fast_path_built_from_other_sources_is_not_used(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """After a `git pull`, the library is older than its sources until `make setup` runs."""
    assert native.found.__wrapped__() == (module(), "")
    monkeypatch.setattr(sources, "checksum_of", lambda folder: module().SOURCES + 1)
    assert native.found.__wrapped__()[0] is None
    assert "run `make setup`" in caplog.text


@compiled
@pytest.mark.extended
def test_node_from_a_wheel_has_the_fast_path_and_loads_no_client_code(tmp_path):
    """Each module takes memory in every member."""
    without = shutil.ignore_patterns("__pycache__", "*.c", "*.h")
    shutil.copytree(native.FOLDER.parent, tmp_path / "dynamo_ray", ignore=without)
    code = (
        "import sys, dynamo_ray.server.node.server; from dynamo_ray import native;"
        "assert native.module() and 'dynamo_ray.core.client' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, timeout=120, check=True)


def test_reason_for_a_missing_fast_path_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reason must be available at run time, because pip hides the output of the build."""
    monkeypatch.setattr(native, "FOLDER", tmp_path)
    for error, name, text, why in (
        (ModuleNotFoundError(), "", "", "it was not built during installation"),
        (ModuleNotFoundError(), "_compiled.txt", "no gcc\n", "no gcc"),
        (ModuleNotFoundError(), "_compiled.other.so", "", "it was built for another Python"),
        (ImportError("no GLIBC_2.99"), "", "", "it cannot be loaded: no GLIBC_2.99"),
    ):
        if name:
            (tmp_path / name).write_text(text)
        monkeypatch.setattr(native, "import_module", Mock(side_effect=error))
        assert native.found.__wrapped__() == (None, why)


@pytest.mark.extended
@pytest.mark.parametrize("with_fast_path", ["0", pytest.param("1", marks=compiled)])
def test_cluster_works_with_and_without_fast_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, with_fast_path: str
) -> None:
    monkeypatch.setenv(ENVIRONMENT, with_fast_path)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put_many({f"key:{i}": b"%d" % i for i in range(300)})
            await client.put("key:1", b"one", context=(await client.get("key:1")).context)
            await client.delete("key:2")
            found = await client.get_many([f"key:{i}" for i in range(300)])
            assert [found[f"key:{i}"].values for i in range(4)] == [(b"0",), (b"one",), (), (b"3",)]
            await cluster.kill_all()
            await cluster.start_all()
            client = await cluster.connect()
            assert (await client.get("key:299")).value == b"299"
            report = await status(client.session, cluster.credentials)
            used = {report.coordinators[0]["fast_path"], *(one.fast_path for one in report.nodes)}
            assert used == {module() is not None}

    run(scenario())
