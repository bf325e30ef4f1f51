"""Tests that only members tune their allocator, and that this saves page faults."""

from __future__ import annotations

import os
import platform
import subprocess
import sys

import pytest

from dynamo_ray.server.allocator import TUNABLES

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")

# Prints the page faults of 50 rounds in which several large buffers are filled and freed.
PROGRAM = """
import contextlib, resource, sys
import dynamo_ray, dynamo_ray.server.embedded
if sys.argv[1] == "member":
    from dynamo_ray.actors.members import MemberActor
    with contextlib.suppress(KeyError):  # it has no cluster to join
        MemberActor({}, "n1")
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(50):
    buffers = [b"x" * 1_000_000 for _ in range(8)]
    del buffers
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def page_faults(role: str, **variables: str) -> int:
    environment = {name: one for name, one in os.environ.items() if name not in TUNABLES}
    command = [sys.executable, "-c", PROGRAM, role]
    return int(subprocess.check_output(command, env=environment | variables, timeout=60))


def test_only_a_member_keeps_its_large_buffers_unless_an_operator_decides() -> None:
    kept = page_faults("member")
    assert page_faults("client") > 10 * kept
    assert page_faults("member", MALLOC_TRIM_THRESHOLD_="0") > 10 * kept
