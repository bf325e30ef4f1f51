"""A client with default options: `python -m tests.system.pods.load KEYS`, with a profile on stdin.

It stores KEYS ordinary keys and a tenth as many exact ones, prints "ready", and goes on reading
and writing until stdin is closed. Then it reads everything back, and prints what went wrong.
"""

import json
import select
import sys
from itertools import count

import dynamo_ray

PAGE = 1000


def value(key):
    return key.encode().ljust(100, b".")


def pages(keys):
    return (keys[at : at + PAGE] for at in range(0, len(keys), PAGE))


def main(size):
    profile = json.loads(sys.stdin.readline())
    db = dynamo_ray.connect(address=profile["addresses"], token=profile["token"])
    stores = {"ordinary": db, "exact": db.exact}
    keys = {
        "ordinary": [f"k{i}" for i in range(size)],
        "exact": [f"x{i}" for i in range(size // 10)],
    }
    for kind, store in stores.items():
        for page in pages(keys[kind]):
            store.put_many({key: value(key) for key in page}, timeout_s=10)
    print("ready", flush=True)
    failed, wrong = [], []
    for turn in count():
        if select.select([sys.stdin], [], [], 0.02)[0]:
            break
        for kind, store in stores.items():
            old, new = keys[kind][turn * 7919 % len(keys[kind])], f"{kind}{turn}"
            try:
                found = store.get(old)
                wrong += [old] * (not found or found.value != value(old))
                store.put(new, value(new))
                keys[kind].append(new)
            except dynamo_ray.DynamoError as error:
                failed.append(f"{kind}: {error}")
    lost = []
    for kind, store in stores.items():
        for page in pages(keys[kind]):
            found = store.get_many(page, timeout_s=10)
            lost += [key for key in page if not found[key] or found[key].value != value(key)]
    print(json.dumps({"turns": turn, "lost": lost, "wrong": wrong, "failed": failed}))


if __name__ == "__main__":
    main(int(sys.argv[1]))
