"""Tests that members restart as they first started, however their job has shipped dynamo_ray."""

import os
import shutil
import signal
import sys
import sysconfig
import tempfile
import venv
import zipfile
from contextlib import suppress
from pathlib import Path

import pytest

from tests.system.machines.conftest import FILE
from tests.system.machines.hosts import ROOT, missing, switched
from tests.system.machines.running import wait

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.timeout(1200)]
HEAD, WHEEL = "192.0.2.1", "dynamo_ray-0-py3-none-any.whl"
SITE = f"py/lib/python3.{sys.version_info.minor}/site-packages"
BARE = "unset PYTHONPATH; export PATH=/tmp/py/bin:$PATH UV_OFFLINE=1 UV_PYTHON=/tmp/py/bin/python;"
JOB = """
import dynamo_ray, ray

def hook():
    pass

ray.init("auto", runtime_env={runtime_env})
cluster = dynamo_ray.start("carts", n=1, coordinators=1, partitions=4, data_dir="/var/lib/carts")
with cluster.connect() as db:
    db.put("cart", b"milk")
"""
PROJECT = f"""
[project]
name = "shop"
version = "0"
dependencies = ["dynamo-ray"]
[tool.uv.sources]
dynamo-ray = {{ path = "{WHEEL}" }}
"""
CHECK = """
import dynamo_ray
with dynamo_ray.connect("carts") as db:
    print(db.get("cart").value)
"""
PIP = f"{{'packages': ['/var/lib/{WHEEL}'], 'pip_install_options': ['--no-index']}}"
WAYS = {
    "installed": "{}",
    "working_dir": "{'working_dir': '.'}",
    "py_modules": "{'py_modules': [dynamo_ray]}",
    "pip": f"{{'pip': {PIP}}}",
    "uv run": "{}",
    "installed, hook by name": "{'working_dir': '.', 'worker_process_setup_hook': 'hooks.hook'}",
    "installed, hook as function": "{'worker_process_setup_hook': hook}",
    "working_dir, hook by name": "{'working_dir': '.', 'worker_process_setup_hook': 'hooks.hook'}",
    "working_dir, hook as function": "{'working_dir': '.', 'worker_process_setup_hook': hook}",
}


def make_python(folder, is_installed):
    """Create a Python with the packages of this one, which has dynamo_ray only if asked."""
    venv.create(folder / "py", symlinks=True)
    for one in Path(sysconfig.get_path("purelib")).iterdir():
        if is_installed or "dynamo_ray" not in one.name:
            (folder / SITE / one.name).symlink_to(one)
    script = folder / "py/bin/ray"
    script.write_text("#!/tmp/py/bin/python\nfrom ray.scripts.scripts import main\nmain()\n")
    script.chmod(0o755)


def make_wheel(path):
    """Pack the checkout. Its dependencies come from the host's Python, since there is no index."""
    files = {
        "METADATA": "Metadata-Version: 2.1\nName: dynamo-ray\nVersion: 0\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "RECORD": "",
    }
    with zipfile.ZipFile(path, "w") as wheel:
        for one in (ROOT / "dynamo_ray").rglob("*"):
            if one.is_file() and one.suffix != ".pyc":
                wheel.write(one, one.relative_to(ROOT))
        wheel.writestr("dependencies.pth", f"/tmp/{SITE}\n")
        for name, text in files.items():
            wheel.writestr(f"dynamo_ray-0.dist-info/{name}", text)


def run_job(host, way):
    """Run a job that starts the cluster, and then delete its folder."""
    (job := host.folder / "tmp/job").mkdir()
    (job / "main.py").write_text(JOB.format(runtime_env=WAYS[way]))
    (job / "hooks.py").write_text("def hook():\n    pass\n")
    if way == "uv run":
        make_wheel(job / WHEEL)
        (job / "pyproject.toml").write_text(PROJECT)
    elif not way.startswith("installed"):
        shutil.copytree(ROOT / "dynamo_ray", job / "dynamo_ray", ignore=lambda *_: ["__pycache__"])
        make_wheel(host.folder / "lib" / WHEEL)
    host.run(f"{BARE} cd /tmp/job; {'uv run' if way == 'uv run' else 'python'} main.py", 600)
    shutil.rmtree(job)


@pytest.mark.parametrize("way", WAYS)
def test_store_comes_back_after_its_job_has_ended(way):
    def start_head():
        line = FILE["head_start_ray_commands"][-1].partition("--autoscaling-config")[0]
        head.run(f"{BARE} {line} --include-dashboard=false")

    def start_worker():
        line = FILE["worker_start_ray_commands"][-1].partition("--labels")[0]
        worker.run(f"{BARE} RAY_HEAD_IP={HEAD}; {line} --labels=dynamo-ray/machine=m1")

    def kill(*classes):
        titles, killed = [f"ray::{one}".encode() for one in classes], set()
        for pid in [*head.pids(), *worker.pids()]:
            with suppress(OSError):
                command = Path(f"/proc/{pid}/cmdline").read_bytes()
                if found := {one for one in titles if command.startswith(one)}:
                    os.kill(pid, signal.SIGKILL)
                    killed |= found
        assert killed == {*titles}

    def check_serves(after):
        line = "python /tmp/check.py 2>&1 || true"
        wait(lambda: "b'milk'" in worker.run(line), 240, f"the store after {after}", 3)

    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    folder = Path(tempfile.mkdtemp(prefix="dr", dir="/tmp"))
    with switched(folder, {"head": HEAD, "worker": "192.0.2.2"}) as hosts:
        head, worker = hosts.values()
        for host in head, worker:
            host.run("mkdir ~/.ray; echo 0123456789abcdef >~/.ray/auth_token")
            make_python(host.folder / "tmp", way.startswith("installed"))
        (worker.folder / "tmp/check.py").write_text(CHECK)
        start_head()
        start_worker()
        run_job(worker, way)
        kill("Node")
        check_serves("the death of a node")
        kill("Node", "Coordinator", "Keeper")
        check_serves("the death of all members")
        head.crash()
        start_head()
        kill("Node")
        check_serves("a restart of the head")
        worker.crash()
        worker.run("rm -rf /tmp/ray")  # with the code that Ray has fetched
        start_worker()
        check_serves("the replacement of its machine")
    shutil.rmtree(folder, ignore_errors=True)
