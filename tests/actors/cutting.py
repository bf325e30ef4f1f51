"""Runs a command, and ends its process just before a step: cutting.py STEP COMMAND..."""

import os
import shutil
import sys
from itertools import count

import ray
from dynamo_ray_cli.entry import run

from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.ray_adapter import ray_internals

CUT = 137
CHANGING_CALLS = "stop", "leave", "learn", "weigh"


def cut_before(step):
    numbers = count()

    def watch(owner, name, changes=lambda *_: True):
        usual = getattr(owner, name)

        def counted(*arguments, **options):
            if changes(*arguments) and next(numbers) == step:
                print(f"cut before {name}", file=sys.stderr, flush=True)
                os._exit(CUT)
            return usual(*arguments, **options)

        setattr(owner, name, counted)

    def is_ours(path, *_):
        return os.environ["DYNAMO_RAY_HOME"] in str(path)

    for owner, name in (os, "replace"), (os, "link"), (shutil, "rmtree"):
        watch(owner, name, is_ours)
    for name in "kv_put", "kv_del":
        watch(ray_internals, name)
    watch(ray, "kill")
    watch(scheduling, "create_actor")
    watch(ray.actor.ActorMethod, "remote", lambda call, *_: call._method_name in CHANGING_CALLS)


if __name__ == "__main__":
    cut_before(int(sys.argv.pop(1)))
    run()
