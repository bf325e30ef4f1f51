"""Tests real servers and clients on a machine that sleeps, as a preloaded library pretends."""

import ctypes
import os
import runpy
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray.process import forks, runtime
from tests.support.loopback import Threaded

# As in a real sleep, CLOCK_MONOTONIC stands still. The machine has also slept before the test.
CLOCKS = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int slept_s = 1000;

int clock_gettime(clockid_t clock, struct timespec *now) {
    int rc = syscall(SYS_clock_gettime, clock, now);
    now->tv_sec += clock == CLOCK_BOOTTIME || clock == CLOCK_REALTIME ? slept_s : 0;
    return rc;
}
"""
HOUR_S = 3600


def sleep_between_writes_and_reads(folder):
    with (
        Threaded(folder, nodes=3, coordinators=1) as one,
        dynamo_ray.connect(address=one.address, token=one.cluster.token, timeout_s=10) as client,
    ):
        for keys in client, client.exact:
            for _ in range(20):  # so that the C code serves the last ones
                keys.put("over", b"v", ttl_s=HOUR_S)
                keys.put("live", b"v", ttl_s=9 * HOUR_S)
        ctypes.c_int.in_dll(ctypes.CDLL(None), "slept_s").value += 8 * HOUR_S
        for keys in 10 * (client, client.exact):
            assert not keys.get("over").found and keys.get("live").found
            assert HOUR_S - 300 < client.exact.get("live").left_s <= HOUR_S


def test_clock_of_a_mac_is_the_one_that_goes_on_in_its_sleep(monkeypatch):
    monkeypatch.setattr(forks, "on_fork", lambda _: None)
    with monkeypatch.context() as mac:
        mac.delattr(time, "CLOCK_BOOTTIME", raising=False)
        mac.setattr(time, "clock_gettime", {time.CLOCK_MONOTONIC: 8 * HOUR_S}.get)
        clocks = runpy.run_path(runtime.__file__)
    assert clocks["monotonic"]() == clocks["uptime_s"]() == 8 * HOUR_S


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and cc")
def test_lifetimes_go_on_while_the_machine_sleeps(tmp_path):
    library = tmp_path / "clocks.so"
    build = ["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"]
    subprocess.run(build, input=CLOCKS, text=True, check=True, timeout=120)
    preloaded = f"{os.environ.get('LD_PRELOAD', '')} {library}"
    command, root = (
        [sys.executable, "-m", "tests.process.test_sleep", tmp_path],
        Path(__file__).parents[2],
    )
    env = os.environ | {"LD_PRELOAD": preloaded}
    subprocess.run(command, env=env, cwd=root, check=True, timeout=240)


if __name__ == "__main__":
    sleep_between_writes_and_reads(Path(sys.argv[1]))
