"""Leader election with a lock and its fencing token.

    python examples/04_leader.py

A paused leader may not notice that it has lost the lock. Each holder gets a higher `lock.version`,
so the protected resource can reject the writes of an earlier one.
"""

import tempfile
import threading

import dynamo_ray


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


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("leader", nodes=3, data_dir=folder) as cluster,
        cluster.connect(timeout_s=10) as ada,
        cluster.connect(timeout_s=10) as bob,
    ):
        schedule = Schedule()
        try:
            with ada.exact.lock("leader", ttl_s=3) as first:
                print("ada leads    ", first.is_held)
                ada.close()  # as if ada were cut off: the lock is no longer renewed
                with bob.exact.lock("leader") as second:  # waits until ada's lock has expired
                    print("bob leads    ", second.is_held, "- and ada", first.is_held)
                    schedule.add("by bob", second.version)
                try:
                    schedule.add("by ada", first.version)
                except PermissionError as error:
                    print("ada is late  ", error)
        except dynamo_ray.LockLostError as error:
            print("ada is told  ", error)
        print("the schedule ", schedule.entries)


if __name__ == "__main__":
    main()
