"""Pickles a client, its results and errors with the installed release: `python pickling.py`."""

import os
import pickle
import sys

import dynamo_ray

address, token = os.environ["ADDRESSES"], os.environ["TOKEN"]
with dynamo_ray.connect(address=address, token=token) as client:
    coded = client.with_options(codec="json", timeout_s=20)
    cluster = dynamo_ray.Cluster(pickle.load(sys.stdin.buffer), [address], token)
    objects = {
        "client": client,
        "coded": coded,
        "exact": client.exact,
        "written": client.put("key", b"[1]"),
        "found": client.get("key"),
        "decoded": coded.get("key"),
        "exact written": client.exact.put("key", b"exact"),
        "exact found": client.exact.get("key"),
        "cluster": cluster,
        "status": cluster.status(),
        "errors": [],
    }
    for value in (b"one", b"other"):
        client.put("siblings", value, context=dynamo_ray.CONCURRENT)
    for mistake in (
        lambda: client.get("siblings").value,
        lambda: client.exact.put("key", b"", if_absent=True),
        lambda: client.exact.put_many({"key": b""}, if_absent=True),
        lambda: client.get("k" * 100_000),
    ):
        try:
            mistake()
        except dynamo_ray.DynamoError as error:
            objects["errors"].append((error, str(error)))
    public = {name: getattr(dynamo_ray, name) for name in dynamo_ray.__all__}
    objects["public"] = {name: one for name, one in public.items() if callable(one)}
    pickle.dump(objects, sys.stdout.buffer)
