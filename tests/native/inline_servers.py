"""Disks and counters for the tests of inline serving."""

import resource
import signal
from contextlib import contextmanager

import pytest

from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.disk import RealDisk


@pytest.fixture(autouse=True)
def _plain_disks(monkeypatch):
    """C code writes to the log's file itself only if the disk is exactly a RealDisk."""

    def disk_at(folder):
        folder.mkdir(parents=True, exist_ok=True)
        return RealDisk(folder)

    monkeypatch.setattr(disks, "disk_at", disk_at)


@contextmanager
def counting(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    with monkeypatch.context() as patch:
        patch.setattr(
            owner, name, lambda *args, **more: calls.append(args) or original(*args, **more)
        )
        yield calls


@contextmanager
def file_size_limit(size):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)
