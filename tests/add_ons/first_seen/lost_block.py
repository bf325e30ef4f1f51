"""A job in which Ray Data itself rebuilds a block of `drop_seen` that was lost with its Ray node.

Usage: python lost_block.py FOLDER. Prints the number of rows in the result.
"""

import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import ray
import ray.data
from ray.cluster_utils import Cluster
from ray.job_config import JobConfig

import dynamo_ray
from dynamo_ray.add_ons.first_seen import datasets

ROWS = 50_000
MEMORY = {"object_store_memory": 100 * 2**20}


@ray.remote(num_cpus=2)
class Placeholder:
    """Takes the head's CPUs, so that the keys are added on another Ray node."""

    def ready(self):
        pass


def count_rows(machines, store, folder):
    add = datasets.unseen_rows

    def add_and_note(*arguments):
        rows = add(*arguments)
        with open(f"{folder}/additions", "a") as additions:
            additions.write("+")
        return rows

    def additions():
        with open(f"{folder}/additions", "a+") as file:
            return file.tell()

    datasets.unseen_rows = add_and_note
    rows = dynamo_ray.drop_seen(ray.data.range(ROWS), store.name, column="id")
    placeholder = Placeholder.remote()
    ray.get(placeholder.ready.remote(), timeout=60)
    doomed = machines.add_node(num_cpus=2, **MEMORY)
    waiting = rows.map_batches(lambda rows: rows, batch_format="pyarrow", resources={"late": 1})
    result = ThreadPoolExecutor(1).submit(waiting.materialize)
    while not (additions() or result.done()):
        time.sleep(0.2)
    time.sleep(3)  # for the adding task to end
    before = additions()
    machines.remove_node(doomed)
    machines.add_node(num_cpus=2, resources={"late": 1}, **MEMORY)
    count = result.result().count()
    assert additions() > before, "no block was rebuilt"
    return count


def main(folder):
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(240)  # so that a job that hangs still stops its Ray nodes
    machines = Cluster()
    try:
        machines.add_node(num_cpus=2, include_dashboard=False, **MEMORY)
        job = JobConfig(_disable_job_level_lineage_reconstruction=True)
        ray.init(address=machines.address, job_config=job)
        with dynamo_ray.start("lost", nodes=1, data_dir=f"{folder}/data") as store:
            print("rows:", count_rows(machines, store, folder))
    finally:
        ray.shutdown()
        machines.shutdown()


if __name__ == "__main__":
    main(sys.argv[1])
