"""Emulates a bad link by forwarding frames between two TAP devices, with delay and loss.

Each direction is a `Direction`, which drops frames at random or when its queue is full, and delays
the rest. This replaces netem on kernels that lack it.

`python cable.py NEAR FAR DELAY_S JITTER_S LOSS BYTES_A_S` creates the devices and prints "ready".
It exits when stdin is closed, which removes the devices.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress
from random import Random
from typing import NamedTuple

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
FRAME_BYTES = 65_536
# The queue of a bandwidth-limited link: half a second at 1 Mbit/s, as in a cheap router.
QUEUED_BYTES = 64 * 1024
MOST_FRAMES = 10_000
AT_ONCE = 64


class Quality(NamedTuple):
    """The delay, jitter, loss and bandwidth of a link, in each direction.

    `jitter_s` is the largest deviation from the delay, and `loss` the fraction of frames dropped. A
    `bytes_a_s` of 0 means unlimited bandwidth.
    """

    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    bytes_a_s: float = 0.0


class Direction:
    """One direction of an emulated link. Frames keep their order."""

    def __init__(self, quality: Quality, chance: Random) -> None:
        self._quality, self._chance = quality, chance
        self._frames: deque[tuple[float, bytes]] = deque()
        self._free_at = 0.0

    @property
    def due_at(self) -> float | None:
        """The time at which the next frame is delivered, or None if the queue is empty."""
        return self._frames[0][0] if self._frames else None

    def put(self, frame: bytes, now: float) -> bool:
        """Queue a frame for delivery. Return False if it is dropped."""
        delay_s, jitter_s, loss, bytes_a_s = self._quality
        if len(self._frames) >= MOST_FRAMES or self._chance.random() < loss:
            return False
        sent = max(now, self._free_at)
        if bytes_a_s:
            if (sent - now) * bytes_a_s > QUEUED_BYTES:
                return False
            sent += len(frame) / bytes_a_s
            self._free_at = sent
        late = delay_s + self._chance.uniform(-jitter_s, jitter_s)
        self._frames.append((sent + max(0.0, late), frame))
        return True

    def due(self, now: float) -> list[bytes]:
        """Remove and return the frames that are due. A frame never overtakes an earlier one."""
        found = []
        while self._frames and self._frames[0][0] <= now:
            found.append(self._frames.popleft()[1])
        return found


def tap(name: str) -> int:
    """Create a TAP device, which exists until the returned descriptor is closed. Needs root."""
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return descriptor


def run(ends: tuple[int, int], quality: Quality) -> None:
    """Forward frames in both directions until stdin is closed."""
    near, far = ends
    there, back = Direction(quality, Random()), Direction(quality, Random())
    ways = ((near, there, far), (far, back, near))
    while True:
        now = time.monotonic()
        waits = [at - now for direction in (there, back) if (at := direction.due_at) is not None]
        ready, _, _ = select.select([near, far, sys.stdin], [], [], max(0.0, min(waits, default=9)))
        if sys.stdin in ready:
            return
        for source, direction, target in ways:
            if source in ready:
                take(source, direction)
            for frame in direction.due(time.monotonic()):
                with suppress(OSError):  # the device is down or full, so the frame is lost
                    os.write(target, frame)


def take(source: int, direction: Direction) -> None:
    """Move a limited batch of waiting frames from the device `source` into `direction`."""
    with suppress(BlockingIOError):
        for _ in range(AT_ONCE):
            direction.put(os.read(source, FRAME_BYTES), time.monotonic())


if __name__ == "__main__":
    devices = tap(sys.argv[1]), tap(sys.argv[2])
    print("ready", flush=True)
    run(devices, Quality(*map(float, sys.argv[3:])))
