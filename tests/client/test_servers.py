"""Tests of clients under gevent and eventlet, and in processes that fork at awkward moments."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from dynamo_ray import forks, subprocesses
from tests.server.loopback import Threaded

PROGRAMS = Path(__file__).with_name("server_programs.py")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    def run_program(*arguments):
        where = cluster.address[0], cluster.cluster.token
        command = [sys.executable, "-P", "-W", "ignore", PROGRAMS, *arguments, *where]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, done.stdout) == (0, "ok\n"), done.stderr
        assert "Traceback" not in done.stderr, done.stderr

    with Threaded(tmp_path_factory.mktemp("servers"), nodes=3) as cluster:
        yield run_program


@pytest.mark.parametrize("when", ["before import", "after import", "after connect"])
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_client_works_among_greenlets(run, library, when):
    run("greenlets", library, when)


@pytest.mark.parametrize("program", ["fork_during_import", "forks_during_calls"])
def test_client_works_after_a_fork_at_any_moment(run, program):
    run(program, "none", "")


@pytest.mark.skipif(sys.platform != "linux", reason="reads the processor time of a thread")
def test_client_works_after_a_fork_without_hooks(run):
    run("forks_without_hooks", "none", "")


def test_child_does_not_use_the_state_of_an_ancestor_with_its_process_id():
    table = forks.PerProcess()
    table[os.getpid()] = "the ancestor's"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(forks, "_tables", {0: table})
        forks._after_fork()
    assert not table


def test_lookup_runs_python_although_the_executable_is_a_server(monkeypatch):
    monkeypatch.setattr(sys, "executable", "/usr/bin/uwsgi")
    assert subprocesses.call("msgpack", "packb", ["text"], 60).returncode == 0
