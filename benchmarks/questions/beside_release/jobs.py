"""The process that repeats an operator's job, so that it does not share the timed client's GIL."""

import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.connection import Connection

import dynamo_ray


def snapshot(cluster: dynamo_ray.Cluster) -> None:
    if failed := {name: one for name, one in cluster.snapshot().items() if "problem" in one}:
        raise RuntimeError(f"a snapshot has failed ({failed}); mend that before you compare speeds")


def backup(cluster: dynamo_ray.Cluster) -> None:
    with tempfile.TemporaryDirectory(prefix="drb", dir="/tmp") as folder:
        cluster.backup(folder)


def repeat(job: str, cluster: dynamo_ray.Cluster, stopping: threading.Event) -> None:
    while not stopping.is_set():
        {"snapshot": snapshot, "backup": backup}[job](cluster)


def serve(parent: Connection) -> None:
    """Attach to the cluster that the first request names. Then run each job until the next one."""
    cluster = dynamo_ray.attach(*parent.recv())  # a `with` block would stop it
    with ThreadPoolExecutor(1) as thread:
        parent.send(None)
        while True:
            stopping = threading.Event()
            running = thread.submit(repeat, parent.recv()[0], cluster, stopping)
            try:
                parent.send(None)
                parent.recv()
            finally:
                stopping.set()
            parent.send(running.result())


if __name__ == "__main__":
    with suppress(EOFError, BrokenPipeError):  # the turn has ended
        serve(Connection(int(sys.argv[1])))
