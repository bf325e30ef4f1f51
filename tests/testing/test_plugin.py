"""Runs pytest as an application would, with the entry point of pyproject.toml."""

import os
import re
import subprocess
import sys
import tomllib

import pytest

import dynamo_ray
from tests.support.loopback import Threaded
from tests.testing.pages import ROOT, code_of

pytestmark = pytest.mark.extended
# Of the installed plugins, pytest sees only ours, because the others are slow to load.
PYTEST = """
import importlib.metadata as metadata, sys, pytest
metadata.distributions = lambda: [metadata.Distribution.at("installed")]
sys.exit(pytest.main(["-q", "-W", "error", "--ignore=dynamo_ray"]))
"""
UNUSED = """
import sys

def test_store_is_neither_loaded_nor_recompiled():
    ours = [name for name in sys.modules if name.startswith("dynamo_ray")]
    needed = "core.release", "process.lazy_imports", "testing.plugin", "testing.sources"
    assert "dynamo_ray.testing.plugin" in ours
    assert all(any(f"dynamo_ray.{one}".startswith(name) for one in needed) for name in ours)
    import dynamo_ray.uris
    assert "@pytest_ar" not in vars(dynamo_ray.uris)
"""
AFTERWARDS = """
import sys, dynamo_ray, pytest, shop

def test_that_forgets_the_fixture():
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="dynamo_ray_cluster"):
        shop.add_to_cart("ada", "milk")
    assert "ray" not in sys.modules
"""
MOCKED_FIRST = """
import dynamo_ray, pytest

@pytest.mark.parametrize("turn", range(2))
def test_mocks_come_first(fs, dynamo_ray_cluster, turn):
    assert dynamo_ray.connect("shop").exact.add("n") == 1
"""
FROZEN = """
import datetime, sys, zoneinfo, dynamo_ray, freezegun
from unittest.mock import mock_open, patch

def test_store_is_loaded_and_takes_snapshots_while_frozen():
    with freezegun.freeze_time("2020-01-01"), dynamo_ray.testing.InProcessCluster() as cluster:
        client = dynamo_ray.connect("shop", timeout_s=30)
        client.exact.add("n")
        cluster.advance(9e6)
        from dynamo_ray.storage import snapshot
        cells = [b"", None, b"key"] * 100  # the nodes' own snapshots may begin too late
        assert snapshot._binary(cells).to_pylist() == cells
        cluster.restart("n1")
        assert client.exact.add("n") == 2
    assert "pandas" not in sys.modules
    now, objects = datetime.datetime.now(zoneinfo.ZoneInfo("UTC")), dynamo_ray.codec("objects")
    with patch("builtins.open", mock_open()), patch("io.open", mock_open()):
        assert objects.decode(objects.encode([now, now.date()])) == [now, now.date()]
"""
LOADED_LATE = """
import dynamo_ray, pytest
from unittest.mock import mock_open, patch

def test_cause_is_named():
    for cause, name in ("sockets", "socket.socket"), ("files", "builtins.open"):
        with pytest.raises(ImportError, match=cause), patch(name, mock_open()):
            getattr(dynamo_ray.testing, "InProcess" + "Cluster")
"""
REAL = "--dynamo-ray-real-clusters"
XDIST = "--disable-plugin-autoload -p dynamo_ray.testing.plugin -p xdist.plugin -n1 --basetemp=tmp"
WRITE = """
import os, dynamo_ray

def write(key):
    where = {"address": os.environ["REAL_ADDRESS"], "token": os.environ["REAL_TOKEN"]}
    try:
        with dynamo_ray.connect(**where, timeout_s=30) as client:
            client.put(key, b"")
    except dynamo_ray.ClusterNotFoundError as error:
        assert "hides" in str(error)
"""
FIXTURES = """
import pytest
from app import write

@pytest.fixture(autouse=True)
def each():
    write("setup")
    yield
    write("teardown")
"""
EVERYWHERE = f"""{FIXTURES}
import atexit, subprocess, sys
write("import")
atexit.register(write, "exit")

@pytest.fixture(autouse=True, scope="session")
def once():
    yield
    subprocess.run([sys.executable, "-c", "import app; app.write('child')"], check=True)
"""
USES, PLAIN = "def test_it(dynamo_ray_cluster): pass", "def test_it(): pass"
SUITE = {"tests/conftest.py": EVERYWHERE, "tests/test_a.py": USES, "tests/test_b.py": PLAIN}
THROUGH_A_PLUGIN = {
    "own.py": "import pytest\n@pytest.fixture\ndef store(dynamo_ray_cluster): pass",
    "conftest.py": FIXTURES,
    "test_it.py": "def test_it(store): pass",
}
HELPER = "import dynamo_ray.testing as t\ndef use():\n    with t.InProcessCluster(): pass"
THROUGH_A_HELPER = {
    "helper.py": HELPER,
    "test_it.py": "import app, helper\ndef test_it(): helper.use(); app.write('after')",
}
WRAPPER = THROUGH_A_PLUGIN["own.py"]
OWN_CLUSTER = """
import pytest
from dynamo_ray import testing

@pytest.fixture
def store():
    with testing.InProcessCluster() as cluster:
        yield cluster
"""
IMPORTS, NAMES = "from own import store\n", "pytest_plugins = ['own']\n"
OPTION = "def pytest_addoption(parser): parser.addoption('--env')\n"
INSTALLED = ".env/site-packages"
ALL = "child exit import setup teardown"
OTHERS_CODE = {
    "settings.py": "dynamo_ray_cluster = 'shop'",
    "env/pyvenv.cfg": "",
    "env/src/test_it.py": USES,
    ".tox/test_it.py": USES,
    "vendor/pyproject.toml": "",
    "vendor/dynamo_ray/testing/plugin.py": WRAPPER,
    "vendor/tests/test_it.py": USES,
}


def wrapped(conftest, helper, folder="."):
    """Return a suite whose second test has the in-process cluster only through a helper."""
    tests = {"tests/test_a.py": PLAIN, "tests/test_b.py": "def test_it(store): pass"}
    return tests | {"tests/conftest.py": conftest, f"{folder}/own.py": helper}


UNITTEST = """
import unittest, app
from dynamo_ray.testing import InProcessCluster
app.write("import")

class Test(unittest.TestCase):
    def test_it(self):
        self.addCleanup(app.write, "cleanup")
        self.enterContext(InProcessCluster())
"""


def run_pytest(folder, files, **variables):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    ((name, module),) = project["entry-points"]["pytest11"].items()
    installed = {
        "installed/METADATA": "Name: dynamo-ray\nVersion: 1\n",
        "installed/RECORD": "dynamo_ray/__init__.py,,\n",
        "installed/entry_points.txt": f"[pytest11]\n{name} = {module}\n",
    }
    home = folder / "home"
    home.mkdir()
    (folder / "installed").mkdir()
    (folder / "dynamo_ray").symlink_to(ROOT / "dynamo_ray")  # a RECORD's files must exist
    for path, text in (installed | files).items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("PYTEST", "DYNAMO_RAY_HOME"))}
    environment = {**kept, "HOME": str(home), "TMPDIR": str(home), **variables}
    command = [sys.executable, "-c", PYTEST]
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=200
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert not [*home.iterdir()]
    return done.stdout


def test_run_without_the_fixture_does_not_load_the_store(tmp_path):
    assert "2 passed" in run_pytest(tmp_path, {"test_other.py": UNUSED + LOADED_LATE})


def test_store_is_loaded_before_the_mocks_of_the_first_test(tmp_path):
    options = "-p pyfakefs.pytest_plugin -p pytest_socket --disable-socket"
    assert "2 passed" in run_pytest(tmp_path, {"test_it.py": MOCKED_FIRST}, PYTEST_ADDOPTS=options)


def test_freezegun_neither_crashes_the_store_nor_stays_in_it(tmp_path):
    assert "1 passed" in run_pytest(tmp_path, {"test_it.py": FROZEN}, PYTEST_ADDOPTS=REAL)


@pytest.fixture
def real(tmp_path_factory):
    """The variables that lead to a cluster which stands for a real one, and a client of it."""
    with Threaded(tmp_path_factory.mktemp("real"), nodes=3) as served:
        address, token = ",".join(served.address), served.cluster.token
        with dynamo_ray.connect(address=address, token=token, timeout_s=30) as client:
            yield {"REAL_ADDRESS": address, "REAL_TOKEN": token}, client


@pytest.mark.parametrize(
    ("files", "options", "written"),
    [
        (SUITE, "", ""),
        (SUITE, "tests/test_b.py", ""),
        (SUITE, XDIST, ""),
        (THROUGH_A_PLUGIN, "-p own", ""),
        (THROUGH_A_HELPER, "", ""),
        (SUITE, REAL, ALL),
        (SUITE | {"tests/test_a.py": PLAIN}, "", ALL),
        (SUITE | {"tests/test_a.py": PLAIN} | OTHERS_CODE, "tests", ALL),
        (wrapped(NAMES + EVERYWHERE, WRAPPER), "tests/test_a.py", ""),
        (wrapped(IMPORTS + EVERYWHERE, OWN_CLUSTER), "", ""),
        (wrapped(EVERYWHERE + IMPORTS, WRAPPER), "", ""),
        (SUITE | {"tests/conftest.py": EVERYWHERE + OPTION}, "--env ci", ""),
    ],
    ids=[
        *("all", "other file", "xdist", "plugin", "helper", "on purpose", "no fixture"),
        *("others' code", "named helper", "helper's cluster", "imported helper", "own option"),
    ],
)
def test_run_reaches_a_real_cluster_only_on_purpose(tmp_path, real, files, options, written):
    variables, client = real
    run_pytest(tmp_path, {"app.py": WRITE} | files, PYTEST_ADDOPTS=options, **variables)
    assert b" ".join(client.keys()).decode() == written


@pytest.mark.parametrize("importer", ["conftest", "test_b"])
def test_installed_helper_isolates_the_run_once_it_is_imported(tmp_path, real, importer):
    variables, client = real
    files = wrapped(FIXTURES, OWN_CLUSTER, INSTALLED) | {"app.py": WRITE}
    files[f"tests/{importer}.py"] += f"\n{IMPORTS}"
    if importer == "conftest":
        files["tests/conftest.py"] += "def pytest_sessionstart(): write('start')"
    output = run_pytest(tmp_path, files, PYTHONPATH=INSTALLED, PYTEST_ADDOPTS="-v", **variables)
    assert not [*client.keys()]
    assert ("own.py uses the in-process one" in output) == (importer == "conftest")


def test_run_of_unittest_reaches_no_real_cluster(tmp_path, real):
    variables, client = real
    (tmp_path / "app.py").write_text(WRITE)
    (tmp_path / "test_it.py").write_text(UNITTEST)
    command = [sys.executable, "-m", "unittest"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True, timeout=200)
    assert not [*client.keys()]


@pytest.mark.slow
@pytest.mark.parametrize("native", ["", "0"], ids=["as built", "pure Python"])
def test_page_runs_as_printed_without_ray_or_files_in_home(tmp_path, native):
    _, *parts = re.split(r"^# (\w+\.py)\n", code_of("testing.md"), flags=re.MULTILINE)
    files = dict(zip(parts[::2], parts[1::2], strict=True)) | {"test_z.py": AFTERWARDS}
    assert "6 passed" in run_pytest(tmp_path, files, DYNAMO_RAY_NATIVE=native)
