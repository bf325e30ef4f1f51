"""An application that checks every acknowledged write. It runs in a pod, and serves its report.

It reads and writes all the time. GET /report returns what has failed since the last such request,
and GET /verify reads everything back first.
"""

import json
import random
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import dynamo_ray

PAUSE_S, PRELOADED, PAGE = 0.2, 5000, 1000
client = dynamo_ray.connect(address="carts:7400")
lock = threading.Lock()
written = {}
counts = {"rounds": 0, "added": 0, "maybe_added": 0}
failed, wrong = [], []


def one_round(number):
    # Each key is written once, so even a write with an unknown outcome leaves no doubt.
    key, value = f"key:{number}", random.randbytes(100)
    client.put(key, value)
    written[key] = value
    earlier = random.choice([*written])
    found = client.get(earlier)
    if found.value != written[earlier] and not found.degraded:
        wrong.append(f"{earlier} is {found}")
    counts["maybe_added"] += 1
    client.exact.add("rounds")
    counts["added"] += 1
    counts["rounds"] += 1


def verify():
    keys = [*written]
    for at in range(0, len(keys), PAGE):
        for key, found in client.get_many(keys[at : at + PAGE]).items():
            if found.value != written[key]:
                wrong.append(f"{key} is {found}")
    total = int(client.exact.get("rounds").value or 0)
    if not counts["added"] <= total <= counts["maybe_added"]:
        wrong.append(f"the counter is {total}, after {counts}")


class Reports(BaseHTTPRequestHandler):
    def do_GET(self):
        with lock:
            if self.path == "/verify":
                try:
                    verify()
                except dynamo_ray.DynamoError as error:
                    wrong.append(f"cannot read back: {error!r}")
            report = {"rounds": counts["rounds"], "failed": failed[:10], "wrong": wrong[:10]}
            failed.clear()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(report).encode())


if __name__ == "__main__":
    written |= {f"old:{number}": random.randbytes(100) for number in range(PRELOADED)}
    client.put_many(written)
    threading.Thread(target=HTTPServer(("", 8000), Reports).serve_forever, daemon=True).start()
    for number in range(10**9):
        with lock:
            try:
                one_round(number)
            except dynamo_ray.DynamoError as error:
                failed.append(f"{time.strftime('%X')} {error!r}")
        time.sleep(PAUSE_S)
