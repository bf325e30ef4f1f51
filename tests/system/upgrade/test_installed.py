"""Tests of the check, before an upgrade, that the installed code loads."""

from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray.actors.upgrading import release_check
from tests.system.upgrade.releases import sources

WITHOUT_NODE_SERVER = """
import sys

def refuse(event, arguments):
    if event == "exec" and arguments[0].co_filename.endswith("node/server.py"):
        raise ImportError("half installed")

sys.addaudithook(refuse)
"""


@pytest.mark.extended
def test_upgrade_notices_an_installation_whose_node_server_does_not_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_NODE_SERVER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.syspath_prepend(sources(None, tmp_path / "release"))
    found = release_check.installed(None)
    assert found == {"installed": "", "problem": "ImportError: half installed"}


@pytest.mark.extended
def test_upgrade_accepts_a_whole_installation() -> None:
    found = release_check.installed(None)
    assert found["installed"] == dynamo_ray.__version__ and not found.get("problem")
