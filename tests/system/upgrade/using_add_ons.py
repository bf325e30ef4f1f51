"""A client of any release from 0.7 on that uses `first_seen` and the Redis port until stdin closes.

Run it as `python using_add_ons.py WHO`, with ADDRESSES, TOKEN and REDIS_PORT in the environment.
"""

import json
import os
import select
import sys

import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

import dynamo_ray

who, token = sys.argv[1], os.environ["TOKEN"]
# A Redis client loses its connection when its coordinator restarts.
retry = Retry(ConstantBackoff(0.2), 100)
port = redis.Redis("127.0.0.1", int(os.environ["REDIS_PORT"]), password=token, retry=retry)
with dynamo_ray.connect(address=os.environ["ADDRESSES"].split(","), token=token) as client:
    rounds = 0
    print("ready", flush=True)
    while not select.select([sys.stdin], [], [], 0.02)[0]:
        new, old = f"{who}:{rounds}", f"{who}:{rounds // 2}"
        assert client.exact.first_seen([new, old]) == [True, False]
        port.set(new, new)
        assert port.get(old) == old.encode()
        rounds += 1
    keys = [f"{who}:{number}" for number in range(rounds)]
    assert not any(client.exact.first_seen(keys))
    assert port.mget(keys) == [key.encode() for key in keys]
    assert port.eval("return redis.call('get', KEYS[1])", 1, keys[0]) == keys[0].encode()
print(json.dumps({"rounds": rounds}))
