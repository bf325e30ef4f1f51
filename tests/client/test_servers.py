"""Tests of clients under gevent and eventlet, and in processes that fork at awkward moments."""

import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import trustme

from dynamo_ray.process import forks, subprocesses
from dynamo_ray.wire.tls import encryption
from tests.support.loopback import Threaded
from tests.wire.tls.conftest import _nothing_is_remembered, write  # noqa: F401  # a fixture

pytestmark = pytest.mark.extended

PROGRAMS = Path(__file__).with_name("server_programs.py")
# gevent prints this at a fork if any thread was started before its patch.
GEVENTS_OWN = re.compile(
    r"Traceback .*\n(  File .*/gevent/threading.py.*\n    .*\n)+TypeError: .*_set_done\(\) takes no"
)


def run_program(cluster, *arguments):
    where = cluster.address[0], cluster.cluster.token
    command = [sys.executable, "-P", "-W", "ignore", PROGRAMS, *arguments, *where]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "ok\n"), done.stderr
    assert "Traceback" not in GEVENTS_OWN.sub("", done.stderr), done.stderr


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with Threaded(tmp_path_factory.mktemp("servers"), nodes=3) as cluster:
        yield partial(run_program, cluster)


@pytest.mark.slow
def test_client_with_certificates_works_among_greenlets(tmp_path, monkeypatch):
    monkeypatch.setenv(encryption.ENVIRONMENT, str(write(tmp_path / "tls", trustme.CA())))
    with Threaded(tmp_path, nodes=3) as cluster:
        assert cluster.cluster.coordinators["c1"].status()["tls"]["by"] == "certificates"
        for library in ("gevent", "eventlet"):
            run_program(cluster, "plain_calls", library, "before import")


@pytest.mark.slow
@pytest.mark.parametrize(
    "when",
    [
        "before import",
        *(pytest.param(one, marks=pytest.mark.slow) for one in ("after import", "after connect")),
    ],
)
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_client_works_among_greenlets(run, library, when):
    run("greenlets", library, when)


@pytest.mark.parametrize(
    "setting", [("none", ""), ("gevent", "before import"), ("none", "under uWSGI")], ids=" ".join
)
def test_kept_session_is_reused_but_not_by_a_child_and_is_closed_at_exit(run, setting):
    run("as_worker", *setting)


@pytest.mark.parametrize("program", ["fork_during_import", "forks_during_calls"])
def test_client_works_after_a_fork_at_any_moment(run, program):
    run(program, "none", "")


@pytest.mark.skipif(sys.platform != "linux", reason="reads the processor time of a thread")
def test_client_works_after_a_fork_that_bypasses_python_fork_hooks(run):
    run("forks_without_hooks", "none", "")


def test_fork_clears_per_process_state_even_if_the_child_reuses_an_ancestors_pid():
    table = forks.PerProcess()
    table[os.getpid()] = "the ancestor's"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(forks, "_tables", {0: table})
        forks._after_fork()
    assert not table


def test_cluster_lookup_finds_python_if_sys_executable_is_a_web_server(monkeypatch):
    monkeypatch.setattr(sys, "executable", "/usr/bin/uwsgi")
    assert subprocesses.call("msgpack", "packb", ["text"], 60).returncode == 0
