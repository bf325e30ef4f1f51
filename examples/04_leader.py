"""Leader election with a lease and a fencing token, built on an exact key.

    python examples/04_leader.py

A paused leader may not notice that its lease has expired. The version of the lease key only grows,
so it serves as a fencing token: the protected resource rejects writes with an older version.
"""

from __future__ import annotations

import tempfile
import threading
import time

import dynamo_ray

LEASE_S = 1.0


class Schedule:
    """A shared resource that only the leader may change. It rejects writes from older terms."""

    def __init__(self) -> None:
        self.term = 0
        self.entries: list[str] = []
        self._lock = threading.Lock()

    def add(self, entry: str, term: int) -> None:
        """Add an entry. Raises PermissionError if a newer leader has already written."""
        with self._lock:
            if term < self.term:
                raise PermissionError(f"term {term} has expired; the current term is {self.term}")
            self.term = term
            self.entries.append(entry)


class Candidate:
    """A participant in the leader election."""

    def __init__(self, name: str, client: dynamo_ray.Client) -> None:
        self.name = name.encode()
        self.exact = client.exact
        self.term = 0
        self.until = 0.0

    def stand(self) -> bool:
        """Try to acquire or renew the leader lease, and return whether that succeeded."""
        started = time.monotonic()  # before the call, so the lease expires locally first
        lease = self.exact.get("leader")
        if lease.value not in (None, self.name):
            return False
        try:
            if lease.found:
                written = self.exact.renew("leader", LEASE_S, if_version=lease.version)
            else:
                written = self.exact.put("leader", self.name, if_absent=True, ttl_s=LEASE_S)
        except dynamo_ray.ConditionFailedError:
            return False
        self.term, self.until = written.version, started + LEASE_S
        return True

    def wait_for_vacancy(self) -> None:
        """Block until the leader's lease has expired or been released."""
        lease = self.exact.get("leader")
        while lease.found:  # a renewal ends the wait too
            lease = self.exact.wait("leader", after=lease.version)

    @property
    def leads(self) -> bool:
        """True if this candidate's lease has not expired, according to its local time."""
        return time.monotonic() < self.until


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("leader", nodes=3, data_dir=folder) as cluster,
        cluster.connect(timeout_s=10) as client,
    ):
        schedule = Schedule()
        ada, bob = Candidate("ada", client), Candidate("bob", client)

        print("ada leads    ", ada.stand(), "- and bob", bob.stand())
        print("ada's lease  ", "is still valid" if ada.leads else "has already expired")
        # Now ada is paused for longer than its lease, and does not notice it.
        while not bob.stand():
            bob.wait_for_vacancy()
        schedule.add("by bob", bob.term)
        try:
            schedule.add("by ada", ada.term)
        except PermissionError as error:
            print("ada is late  ", error)
        print("the schedule ", schedule.entries)


if __name__ == "__main__":
    main()
