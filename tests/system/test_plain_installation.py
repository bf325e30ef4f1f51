"""Runs the README in the environment without extras that `.ci/install-plain` creates."""

import os
import re
import subprocess

import pytest

from tests.support.manual import README, ROOT, program

BIN = ROOT / "build/plain/bin"
QUIET_S = 35  # Ray's processes report an agent that they cannot reach after 30 s

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ray,
    pytest.mark.skipif(not BIN.exists(), reason="run .ci/install-plain first"),
]


@pytest.fixture
def run(tmp_path):
    (tmp_path / "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
    env = {"HOME": str(tmp_path), "PATH": f"{BIN}:{os.defpath}"}
    env["DYNAMO_RAY_TEST_RUN"] = os.environ["DYNAMO_RAY_TEST_RUN"]

    def run(*command):
        how = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": 200}
        return subprocess.run(command, env=env, cwd=tmp_path, **how)

    return run


def test_snippets_print_only_that_ray_has_started(run):
    assert run("python", "-c", "import aiohttp_cors").returncode, "Ray has its extras"
    wait = f"import time; time.sleep({QUIET_S}); client.close()"
    source = program("README.md").replace("client.close()", wait)
    assert wait in source
    done = run("python", "-c", source)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert re.fullmatch(r".*Started a local Ray instance\.\n", done.stderr), done.stderr


def test_commands_print_what_the_readme_shows(run):
    commands = re.findall(r"^\$ (dynamo-ray .*)\n([^$`]*)", README, re.MULTILINE)
    assert commands[-1][0].startswith("dynamo-ray stop")
    results = [run(*command.split()) for command, _ in commands]
    for (command, shown), done in zip(commands, results, strict=True):
        output = done.stdout + done.stderr
        assert done.returncode == 0 and shown.strip() in output, (command, output)
        assert not re.search("error|traceback", output, re.IGNORECASE), (command, output)
