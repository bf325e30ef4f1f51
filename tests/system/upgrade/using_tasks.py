"""A program that passes the add-ons' objects to Ray tasks, which run another release.

Run it as `python using_tasks.py`, with ADDRESSES, TOKEN and WORKERS_PATH in the environment.
"""

import os

import pyarrow as pa
import ray

import dynamo_ray
from dynamo_ray.langgraph import DynamoRaySaver, DynamoRayStore, ThreadBusyError

where = {"address": os.environ["ADDRESSES"], "token": os.environ["TOKEN"]}
variables = {"PYTHONPATH": os.environ["WORKERS_PATH"]}
ray.init("local", num_cpus=2, include_dashboard=False, runtime_env={"env_vars": variables})


@ray.remote
def change(tags, cart, flag, store, saver):
    assert dynamo_ray.__file__.startswith(variables["PYTHONPATH"])
    assert isinstance(tags, dynamo_ray.SharedSet)
    tags.add("new")
    cart["tea"] = 2
    flag.set()
    store.put(("users",), "ada", {"age": 36})
    try:
        with saver.turn("busy"):
            raise AssertionError("the turn was free")
    except ThreadBusyError as error:
        return tags, error, DynamoRayStore(dynamo_ray.connect(**where))


with dynamo_ray.connect(**where) as client:
    shared = client.shared_set("tags"), client.shared_dict("cart"), client.shared_flag("flag")
    saver = DynamoRaySaver(client)
    with saver.turn("busy"):
        tags, error, store = ray.get(change.remote(*shared, DynamoRayStore(client), saver))
    assert ({*tags}, dict(shared[1]), bool(shared[2])) == ({"new"}, {"tea": 2}, True)
    assert isinstance(error, ThreadBusyError)
    assert store.get(("users",), "ada").value == {"age": 36}

rows = [{"id": number, "name": f"user {number}"} for number in range(3)]
dataset = ray.data.from_arrow(pa.Table.from_pylist(rows))
dynamo_ray.write_dataset(dataset, key="id", prefix="user:", **where)
read = dynamo_ray.read_dataset(key="id", prefix="user:", tasks=1, **where)
assert sorted(read.take_all(), key=lambda row: row["id"]) == rows
assert dynamo_ray.drop_seen(dataset, column="id", **where).count() == 3
ray.shutdown()
