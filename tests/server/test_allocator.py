"""Tests that only members tune their allocator, and that this saves page faults."""

import os
import platform
import resource
import subprocess
import sys

import pytest

from dynamo_ray.server.allocator import TUNABLES

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")

# Prints whether a large buffer comes from the heap, and the page faults of 50 rounds in which
# several large buffers are filled and freed.
PROGRAM = """
import contextlib, ctypes, resource, sys
import dynamo_ray, dynamo_ray.server.coordinator.embedded
if sys.argv[1] == "member":
    from dynamo_ray.actors.member import MemberActor
    with contextlib.suppress(KeyError):  # it has no cluster to join
        MemberActor({}, "n1")
sbrk = ctypes.CDLL(None).sbrk
sbrk.restype, sbrk.argtypes = ctypes.c_void_p, [ctypes.c_ssize_t]
large = b"x" * 4_000_000
print(int(id(large) < sbrk(0)))
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(50):
    buffers = [b"x" * 1_000_000 for _ in range(8)]
    del buffers
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def run(role: str, **variables: str) -> list[int]:
    environment = {name: one for name, one in os.environ.items() if name not in TUNABLES}
    command = [sys.executable, "-c", PROGRAM, role]
    output = subprocess.check_output(command, env=environment | variables, timeout=60)
    return list(map(int, output.split()))


@pytest.mark.extended
def test_malloc_is_tuned_only_in_servers_and_only_if_not_configured() -> None:
    from_heap, page_faults = run("member")
    assert from_heap and page_faults < 3 * 8_000_000 / resource.getpagesize()
    assert not run("client")[0]
    assert not run("member", MALLOC_TRIM_THRESHOLD_="0")[0]
