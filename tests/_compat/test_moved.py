"""Tests that the module paths and names of earlier releases keep working."""

import importlib
import pickle
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray import AsyncClient, Client
from dynamo_ray._compat.moved import MOVED
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from tests.support.forwarders import ROOT, forwarders
from tests.system.upgrade.releases import BASELINE

RELEASED = Path(__file__).parents[1] / "stored/released_modules.txt"
# `import` would make each module an attribute of its package, so this needs a fresh process.
FROM_PACKAGES = """
import sys
for path in open(sys.argv[1]).read().split():
    package, _, name = path.rpartition(".")
    if package.startswith("dynamo_ray"):
        exec(f"from {package} import {name}", {})
"""


def run(code, *arguments):
    subprocess.run([sys.executable, "-c", code, *arguments], timeout=200, check=True)


def name_of(file):
    return ".".join(Path(file).with_suffix("").parts).removesuffix(".__init__")


WAITING_PARENT = """
from importlib import import_module
from threading import Thread
thread = Thread(target=import_module, args=["parent.child"])
thread.start()
thread.join(5)
print(thread.is_alive())
"""


@pytest.fixture(scope="module")
def waits_for_parent(tmp_path_factory):
    """Whether this Python makes a thread wait for a package that another thread is importing."""
    parent = tmp_path_factory.mktemp("waiting") / "parent"
    parent.mkdir()
    (parent / "__init__.py").write_text(WAITING_PARENT)
    (parent / "child.py").touch()
    command = [sys.executable, "-c", "import parent"]
    return subprocess.check_output(command, cwd=parent.parent, timeout=60).strip() == b"True"


@pytest.fixture
def needs_forwarders(waits_for_parent):
    if waits_for_parent:
        pytest.skip("on this Python, threads wait for the import hook and never reach a forwarder")


def test_table_is_sorted_and_leads_to_current_paths():
    assert [*MOVED] == sorted(MOVED)
    for now in MOVED.values():
        assert now.startswith("dynamo_ray_cli") or importlib.import_module(now).__name__ == now


@pytest.mark.extended
def test_each_released_module_can_be_imported_from_its_package():
    run(FROM_PACKAGES, RELEASED)


@pytest.mark.extended
def test_each_module_of_the_last_release_still_has_a_file():
    def git(*arguments):
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True, timeout=60).split()

    if not (ROOT / ".git").exists() or git("rev-parse", "--is-shallow-repository") == ["true"]:
        pytest.skip("needs the history of the repository")
    files = git("ls-tree", "-r", "--name-only", BASELINE, "dynamo_ray")
    released = {name_of(file) for file in files if file.endswith(".py")}
    present = {name_of(file.relative_to(ROOT)) for file in ROOT.glob("dynamo_ray/**/*.py")}
    assert released and released - present == set(), "leave a forwarder at each old path"


def test_each_forwarder_names_the_module_that_its_path_imports():
    assert forwarders()
    for file, named in forwarders().items():
        assert importlib.import_module(name_of(file.relative_to(ROOT))).__name__ == named, file


def test_no_old_path_holds_code_that_the_import_hook_would_hide():
    old = tuple(f"{path}.".replace("dynamo_ray_cli", "cli") for path in MOVED)
    files = {*ROOT.glob("dynamo_ray/**/*.py"), *ROOT.glob("cli/**/*.py")} - {*forwarders()}
    assert not [file for file in files if f"{name_of(file.relative_to(ROOT))}.".startswith(old)]


def test_moved_modules_are_importable_by_old_names() -> None:
    """Old module names still work, because programs import them and pickles refer to them."""
    from dynamo_ray.client import AsyncClient as also
    from dynamo_ray.cluster import Cluster, attach, start

    assert also is AsyncClient
    assert (Cluster, attach, start) == (dynamo_ray.Cluster, dynamo_ray.attach, dynamo_ray.start)
    for before, now in MOVED.items():
        assert importlib.import_module(before) is importlib.import_module(now)
    assert pickle.loads(b"cdynamo_ray.found\nFound\n.") is dynamo_ray.Found
    assert pickle.loads(b"cdynamo_ray.client.blocking\nClient\n.") is Client
    assert pickle.loads(b"cdynamo_ray.core.charter\nCharter\n.") is ClusterConfig
    assert pickle.loads(b"cdynamo_ray.core.ring\nMember\n.").__name__ == "Member"


def test_module_paths_of_past_releases_can_still_be_imported_without_duplicating_modules() -> None:
    paths = RELEASED.read_text().split()
    modules = {importlib.import_module(path) for path in paths}
    for module in modules:
        file = module.__file__.removesuffix(".py").removesuffix("/__init__")
        assert file.endswith(module.__name__.replace(".", "/"))


def test_moved_cli_module_is_importable_by_its_old_name_in_a_fresh_process() -> None:
    subprocess.run([sys.executable, "-c", "import dynamo_ray_cli.reach"], timeout=30, check=True)


def test_row_encoding_helpers_are_still_importable_from_their_old_module() -> None:
    from cli.items import Number, lookup

    assert lookup({"a": [Number("1.50")]}, "a.0").usual() == "1.5"


def test_wire_package_provides_the_names_that_it_once_exported() -> None:
    names = """
        CLIENT MAX_FRAME_BYTES PEER PING Backoff CallError Connection Credentials Door Failure
        FrameError FrameFault FrameReader Handler Hooks Identity Listener OnFailure OnReply
        Options Peer PortInUseError RefusalCode RefusedError TokenError UnreachableError Welcome
        WireError client_credentials client_key client_token connect pack peer_credentials
        peer_key serve
    """
    wire = importlib.import_module("dynamo_ray.wire")
    assert [name for name in names.split() if not hasattr(wire, name)] == []


def test_classes_that_were_called_spare_keep_their_old_names() -> None:
    from dynamo_ray.core.exact.spare_votes import SpareVotes
    from dynamo_ray.core.membership.spares import SpareOrder, Spares
    from dynamo_ray.core.repair.pace import SpareCapacity

    names = [kind.__name__ for kind in (SpareVotes, SpareOrder, Spares, SpareCapacity)]
    assert names == ["RetainedVotes", "CandidateOrder", "Candidates", "IdleTime"]


TWO_THREADS = """
import pickle, sys
from concurrent.futures import ThreadPoolExecutor, wait

pause_in, first, second = sys.argv[1:]
threads, other = ThreadPoolExecutor(1), []

def load(name):
    return pickle.loads(b"cdynamo_ray.%s\\n." % name.replace(":", "\\n").encode())

def interleave(event, arguments):
    if event == "exec" and not other and pause_in in arguments[0].co_filename:
        other.append(threads.submit(load, second))
        wait(other, 0.5)

sys.addaudithook(interleave)
print(load(first).__name__, other[0].result().__name__)
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    "pause_in, first, second",
    [
        ("crdt/__init__.py", "crdt.blocking_types:SharedSet", "crdt.async_types:AsyncSharedSet"),
        ("dynamo_ray/langgraph", "langgraph.saver:DynamoRaySaver", "langgraph.turn:Turn"),
        ("langgraph/errors.py", "langgraph.saver:DynamoRaySaver", "langgraph.store:DynamoRayStore"),
    ],
)
def test_thread_can_unpickle_while_another_imports_the_same_old_package(pause_in, first, second):
    command = [sys.executable, "-c", TWO_THREADS, pause_in, first, second]
    loaded = subprocess.check_output(command, text=True, timeout=120).split()
    assert loaded == [one.partition(":")[2] for one in (first, second)]


# Each thread starts while the one before it is about to run the first line of a file.
BEFORE_THE_HOOK = """
import pickle, sys
from concurrent.futures import ThreadPoolExecutor, wait

pauses, names = sys.argv[1].split(), sys.argv[2:]
threads, others, later = ThreadPoolExecutor(2), {}, iter(names[1:])

def load(name):
    return pickle.loads(b"cdynamo_ray.%s\\n." % name.replace(":", "\\n").encode())

def interleave(event, arguments):
    if event == "exec" and pauses and arguments[0].co_filename.endswith(pauses[0]):
        del pauses[0]
        name = next(later)
        others[name] = threads.submit(load, name)
        while wait([others[name]], 0.3).not_done and pauses:  # the last thread must begin in time
            pass

sys.addaudithook(interleave)
loaded = [load(names[0]), *(others[name].result() for name in names[1:])]
assert loaded == [*map(load, names)]
modules = {one for name, one in sys.modules.items() if name.startswith("dynamo_ray.")}
assert len(modules) == len({one.__file__ for one in modules}), "a module was loaded twice"
"""


@pytest.mark.extended
@pytest.mark.usefixtures("needs_forwarders")
@pytest.mark.parametrize(
    "pauses, names",
    [
        ("", "crdt.blocking_types:SharedSet first_seen.api:FirstSeen"),
        ("", "client.results:Found actors.datasets:ClusterSink"),
        ("", "client.results:Found admin.following_status:FollowingStatus"),
        ("", "client.results:Found redis.admin.status:RedisStatus"),
        (
            "dynamo_ray/crdt/__init__.py",
            "client.results:Found crdt.blocking_types:SharedSet crdt.async_types:AsyncSharedSet",
        ),
    ],
)
def test_threads_can_unpickle_during_the_first_import_of_dynamo_ray(pauses, names):
    run(BEFORE_THE_HOOK, f"dynamo_ray/__init__.py {pauses}", *names.split())


BESIDE_THE_PACKAGE = """
import sys
from concurrent.futures import ThreadPoolExecutor, wait

threads, other = ThreadPoolExecutor(1), []

def interleave(event, arguments):
    if event == "exec" and not other and arguments[0].co_filename.endswith("_ray/__init__.py"):
        other.append(threads.submit(__import__, sys.argv[1]))
        wait(other, 0.2)

sys.addaudithook(interleave)
import dynamo_ray
other[0].result()
"""


@pytest.mark.extended
@pytest.mark.parametrize("name", [one.name for one in pkgutil.iter_modules(dynamo_ray.__path__)])
def test_thread_can_import_a_package_during_the_first_import_of_dynamo_ray(
    name, waits_for_parent, request
):
    """`from dynamo_ray.a.b import c` waits for dynamo_ray while it holds the lock of `b`.

    That is a deadlock if dynamo_ray/__init__.py needs `b`. `from dynamo_ray.a import b` is safe.
    """
    if waits_for_parent and name in ("_compat", "core", "process"):
        reason = "this Python holds the lock of a package that dynamo_ray needs while it waits"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True))
    command = [sys.executable, "-c", BESIDE_THE_PACKAGE, f"dynamo_ray.{name}"]
    subprocess.run(command, timeout=120, check=True)


SAME_FORWARDER = """
import sys
from concurrent.futures import ThreadPoolExecutor, wait

pauses, threads, others = ["_ray/__init__.py", "_ray/leftovers.py"], ThreadPoolExecutor(2), []

def interleave(event, arguments):
    if event == "exec" and pauses and arguments[0].co_filename.endswith(pauses[0]):
        del pauses[0]
        other = threads.submit(exec, "from dynamo_ray.leftovers import is_leftover", {})
        others.append(other)
        while wait([other], 0.3).not_done and pauses:  # the last thread must begin in time
            pass

sys.addaudithook(interleave)
import dynamo_ray
for other in others:
    other.result()
"""


@pytest.mark.extended
@pytest.mark.usefixtures("needs_forwarders")
def test_thread_that_has_waited_for_a_forwarder_gets_the_names_of_the_moved_module():
    run(SAME_FORWARDER)


@pytest.mark.extended
def test_forwarder_does_not_hide_a_former_submodule_from_its_package():
    run("import dynamo_ray.langgraph as package; package.layout")
