"""The oldest release of LangGraph that works, and the refusal of older ones."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from dynamo_ray import BadRequestError
from dynamo_ray.langgraph import DynamoRaySaver, runs
from tests.langgraph.harness import on

pytestmark = pytest.mark.extended


def test_checkpointer_refuses_an_outdated_langgraph_and_says_how_to_upgrade(
    saver, client, monkeypatch
):
    advice = r"too old for DynamoRaySaver; run: pip install 'langgraph>=1\.2\.0'"
    with pytest.raises(BadRequestError, match=advice):
        saver.get_tuple(on(**{runs.RUNTIME: SimpleNamespace(stream_writer=print)}))
    runs.check_langgraph.cache_clear()
    monkeypatch.setattr(runs.metadata, "version", lambda _: "1.1.10")
    with pytest.raises(BadRequestError, match=advice):
        DynamoRaySaver(client)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_run_conflict_tests_pass_with_the_oldest_supported_langgraph(tmp_path):
    """Installs that release beside the current one, so it needs a package index."""
    release = f"langgraph=={runs.OLDEST_LANGGRAPH}"
    install = ["-m", "pip", "install", "--quiet", "--no-deps", "--target", tmp_path, release]
    subprocess.run([sys.executable, *install], check=True, timeout=300)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}

    def python(*arguments):
        command = [sys.executable, *arguments]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=800)
        assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]
        return done.stdout

    assert str(tmp_path) in python("-c", "import langgraph.pregel as p; print(p.__file__)")
    names = ("answers", "conflicts", "lone_runs", "ordering", "turns")
    files = [Path(__file__).with_name(f"test_{name}.py") for name in names]
    # That release goes on putting checkpoints after a subclass's `put` has failed.
    python("-m", "pytest", "-q", "-k", "not never_stored_before_their_checkpoint", *files)
