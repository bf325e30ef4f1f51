"""Another machine that shares our folders but not our file locks, and the leases' clock."""

import os
import time

import pytest

from dynamo_ray.core.leases import PREFIX, RENEW_S, Holder
from dynamo_ray.process import leases


class OtherMachine:
    """Holds leases as the host `far`. Time passes only while this process waits for a lease."""

    def __init__(self):
        self.now_s, self.is_running, self.held = 1.0, True, {}

    def hold(self, folder, prefix=PREFIX, **changes):
        holder = Holder("far", "m", "l", os.urandom(6).hex(), 1, int(time.time()))
        self.held[folder, prefix] = holder = holder._replace(**changes)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / holder.file_name(prefix)).touch()
        if prefix == PREFIX:
            (folder / "LOCK").write_text(holder.id)

    def take_over(self, folder):
        remove_leases(folder)
        self.hold(folder)

    def sleep(self, _):
        self.now_s += 1
        if self.is_running and not self.now_s % RENEW_S:
            for (folder, prefix), old in self.held.items():
                self.held[folder, prefix] = new = old.renewed(old.renewed_s)
                (folder / old.file_name(prefix)).rename(folder / new.file_name(prefix))


def remove_leases(folder):
    for path in folder.glob(f"{PREFIX}_*"):
        path.unlink()


@pytest.fixture(name="far")
def other_machine(monkeypatch):
    far = OtherMachine()
    monkeypatch.setattr(leases, "now_s", lambda: far.now_s)
    monkeypatch.setattr(leases, "sleep", far.sleep)
    monkeypatch.setattr(leases, "_first_seen_s", {})
    monkeypatch.setattr(leases.Lease, "_keep", lambda _: None)
    return far
