"""Tests that a client closes its own file descriptors, and no others."""

import os
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from dynamo_ray.native import module
from dynamo_ray.process import green
from tests.client.blocking.scripted import Setup, make_callers_patient, wait


def pipes():
    found = set()
    for name in os.listdir("/dev/fd"):
        with suppress(OSError):
            if stat.S_ISFIFO((one := os.fstat(int(name))).st_mode):
                found.add((int(name), one.st_ino))
    return found


@pytest.mark.extended
@pytest.mark.skipif(module() is None, reason="the fast path is not built")
@pytest.mark.parametrize("is_waiting", [False, True])
def test_closed_client_leaves_no_pipe_to_the_garbage_collector(is_waiting, monkeypatch):
    with ThreadPoolExecutor(1) as threads, closing(Setup(ping_s=1000)) as setup:
        make_callers_patient(monkeypatch)
        before = pipes()
        setup.borrow()
        sender = setup.requests.sender
        assert pipes() - before
        if is_waiting:
            setup.coordinator.answer = lambda message: None
            threads.submit(setup.client.put, "key", b"")
            wait(lambda: setup.coordinator.asked)
    assert not sender.has_socket and not pipes() - before


def test_forked_child_keeps_its_files_when_the_pipe_for_greenlets_is_freed():
    before = pipes()
    waker = green._Waker(None)
    numbers = [number for number, _ in pipes() - before]
    if not (child := os.fork()):
        try:
            for number in numbers:
                os.dup2(os.open(os.devnull, os.O_RDONLY), number)
            del waker
            os._exit(len([*map(os.fstat, numbers)]) != 2)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
