"""A client that writes until stdin is closed, then reads all back and prints the result as JSON."""

import json
import select
import sys
import time

import dynamo_ray


def main() -> None:
    written, failed = [], []
    with dynamo_ray.connect("carts", timeout_s=10) as client:
        client.put("early", b"old")
        context = client.get("early").context
        print("ready", flush=True)
        while not select.select([sys.stdin], [], [], 0.1)[0]:
            key, began = str(time.time_ns()), time.time()
            try:
                client.put(key, key.encode())
                client.exact.put(key, key.encode())
                written.append(key)
            except dynamo_ray.DynamoError as error:
                failed.append((began, repr(error)))
        lost = [key for key in written if client.get(key).value != key.encode()]
        lost += [key for key in written if client.exact.get(key).value != key.encode()]
        client.put("early", b"new", context=context)
        assert client.get("early").value == b"new"
    print(json.dumps({"written": len(written), "failed": failed, "lost": lost}))


if __name__ == "__main__":
    main()
