"""Tests of the command line's standard streams."""

import io
import subprocess
import sys

import pytest

from cli import render, streams

# Ray tells every driver of a dead machine in this way. A driver subscribes in the background.
NOTICE = """
import sys, threading, ray
from dynamo_ray.actors.ray_cluster.attaching import attach_ray
from dynamo_ray.ray_adapter import ray_internals, ray_options

ray_options.keep_quiet()
attach_ray(sys.argv[1])
module, printed = ray._private.worker, threading.Event()
show = module.print_to_stdstream
module.print_to_stdstream = lambda *args, **options: (show(*args, **options), printed.set())
while not printed.wait(0.2):
    ray_internals.tell_driver(module.global_worker, "a machine has died", 0.0)
print("data")
"""


@pytest.mark.ray
def test_notices_of_ray_stay_out_of_standard_output(ray_here) -> None:
    from dynamo_ray.actors.ray_cluster.attaching import ray_address

    command = [sys.executable, "-c", NOTICE, ray_address()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert done.stdout == "data\n"
    assert "(raylet)" in done.stderr


def test_unbuffered_standard_output_survives_short_writes(tmp_path, monkeypatch) -> None:
    class Interrupted(io.FileIO):
        def write(self, data) -> int:
            return super().write(data[:50])

    with Interrupted(tmp_path / "out", "w") as raw, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", io.TextIOWrapper(raw, write_through=True))
        patch.setattr(sys, "__stdout__", sys.stdout)
        streams.prepare()
        render.show_value(b"v" * 100)
        print("t" * 100)
        assert (tmp_path / "out").read_text() == "v" * 100 + "t" * 100 + "\n"
