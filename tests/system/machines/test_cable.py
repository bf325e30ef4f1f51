"""Tests of the emulated slow link, both in isolation and between two hosts."""

import subprocess
import time
from collections.abc import Iterator
from random import Random

import pytest

from tests.system.machines.cable import MOST_FRAMES, QUEUED_BYTES, Direction, Quality
from tests.system.machines.hosts import Host, missing, switched

# Servers for the second host: one echoes datagrams, and one sends as many bytes as requested.
ECHO = """
import socket
echo = socket.socket(type=socket.SOCK_DGRAM)
echo.bind(("192.0.2.2", 7))
while True: echo.sendto(*echo.recvfrom(2000))
"""
GIVE = """
import socketserver
class Giving(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile: self.wfile.write(bytes(int(line)))
socketserver.ThreadingTCPServer(("192.0.2.2", 8), Giving).serve_forever()
"""
# A client for the first host: sends datagrams one at a time and prints each round-trip time.
PING = """
import socket, time
ping = socket.socket(type=socket.SOCK_DGRAM)
ping.settimeout(0.1)
for number in range({count}):
    begun = time.monotonic()
    ping.sendto(b"%d" % number, ("192.0.2.2", 7))
    try:
        while ping.recv(2000) != b"%d" % number: pass
        print(time.monotonic() - begun)
    except TimeoutError:
        pass
"""
# A client that requests {size} bytes repeatedly on one connection for {lasts_s} seconds.
ASK = """
import socket, time
asking = socket.create_connection(("192.0.2.2", 8))
asking.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
until = time.monotonic() + {lasts_s}
while (begun := time.monotonic()) < until:
    asking.sendall(b"{size}\\n")
    asking.recv({size}, socket.MSG_WAITALL)
    print(time.monotonic() - begun)
    time.sleep(0.01)
"""


def direction(**quality: float) -> Direction:
    return Direction(Quality(**quality), Random(1))


def out(of: Direction, now: float) -> int:
    """Return how many frames the direction delivers by the time `now`."""
    return len(of.due(now))


# ---- one direction of a link


def test_a_frame_comes_out_after_its_delay_and_not_before() -> None:
    one = direction(delay_s=0.05)
    assert one.due_at is None
    assert one.put(b"a", 1.0)
    assert one.due_at == pytest.approx(1.05)
    assert one.due(1.049) == [] and one.due(1.051) == [b"a"] and one.due_at is None


def test_jitter_varies_delay_and_keeps_frame_order() -> None:
    one, frames = direction(delay_s=0.05, jitter_s=0.01), [b"%d" % n for n in range(500)]
    took = []
    for number, frame in enumerate(frames):
        one.put(frame, number / 10)
        assert one.due_at is not None
        took.append(one.due_at - number / 10)
        assert one.due(one.due_at) == [frame]
    assert 0.04 <= min(took) < 0.042 and 0.058 < max(took) <= 0.06 + 1e-9
    for frame in frames:
        one.put(frame, 60.0)
    assert [frame for ms in range(60_000, 60_100) for frame in one.due(ms / 1000)] == frames


def test_loss_rate_matches_setting() -> None:
    one = direction(loss=0.1)
    for number in range(5000):
        one.put(b"a", float(number))
    assert 450 < 5000 - out(one, 1e9) < 550


def test_slow_link_queues_frames_and_drops_the_excess() -> None:
    one, frame = direction(bytes_a_s=100_000, delay_s=0.01), bytes(1000)
    kept = sum(one.put(frame, 0.0) for _ in range(200))
    assert kept == QUEUED_BYTES // 1000 + 1
    assert out(one, 0.0199) == 0 and out(one, 0.0201) == 1 and out(one, 0.0501) == 3
    assert out(one, 10.0) == kept - 4
    assert one.put(frame, 10.0) and one.due_at == pytest.approx(10.02)


def test_link_queues_a_limited_number_of_frames() -> None:
    one = direction(delay_s=1.0)
    assert sum(one.put(b"a", 0.0) for _ in range(MOST_FRAMES + 5)) == MOST_FRAMES


# ---- between hosts


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    """Two hosts, of which the second runs the servers."""
    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    folder = tmp_path_factory.mktemp("hosts")
    with switched(folder, {"one": "192.0.2.1", "two": "192.0.2.2"}) as hosts:
        for number, program in enumerate((ECHO, GIVE)):
            (hosts["two"].folder / f"tmp/{number}.py").write_text(program)
            hosts["two"].run(f"python /tmp/{number}.py > /tmp/{number}.log 2>&1 &")
        yield list(hosts.values())


def measure(host: Host, program: str) -> list[float]:
    """Run a Python program on the host and return the numbers that it prints."""
    return [float(word) for word in host.run(f"python -c '{program}'").split()]


@pytest.mark.cluster
@pytest.mark.slow
def test_slow_link_delays_frames_in_both_directions(pair: list[Host]) -> None:
    one, _ = pair
    program = PING.format(count=10).replace("0.1", "1")
    with one.slow(Quality(delay_s=0.05)):
        took = measure(one, program)
    assert len(took) == 10 and min(took) >= 0.1, took
    took = measure(one, program)
    assert len(took) == 10 and min(took) < 0.05, took


@pytest.mark.cluster
@pytest.mark.slow
def test_lossy_link_drops_expected_share(pair: list[Host]) -> None:
    one, _ = pair
    with one.slow(Quality(loss=0.2)):
        took = measure(one, PING.format(count=200))
    assert 90 < len(took) < 165, "about 0.8 × 0.8 of the datagrams must return"
    assert len(measure(one, PING.format(count=50))) == 50


@pytest.mark.cluster
@pytest.mark.slow
def test_narrow_link_limits_throughput(pair: list[Host]) -> None:
    one, _ = pair
    with one.slow(Quality(bytes_a_s=125_000)):
        [took] = measure(one, ASK.format(size=250_000, lasts_s=0.001))
    assert 2.0 < took < 4.0


@pytest.mark.cluster
@pytest.mark.slow
def test_connection_survives_link_becoming_slow_and_fast_again(pair: list[Host]) -> None:
    one, _ = pair
    command = one.command(f"python -c '{ASK.format(size=1, lasts_s=4)}'")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as asking:
        time.sleep(1.0)
        with one.slow(Quality(delay_s=0.05)):
            time.sleep(1.0)
        took = list(map(float, asking.communicate(timeout=20)[0].split()))
    assert asking.returncode == 0
    assert sum(one >= 0.1 for one in took) > 4 and max(took[-20:]) < 0.05, took
