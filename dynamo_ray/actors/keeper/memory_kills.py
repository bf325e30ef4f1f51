"""Keeps a member that was killed for memory from loading its data while the machine is full.

A killed process cannot say how large it was, so each member keeps that in a file while it runs.
"""

import os
import threading
import time

from dynamo_ray.actors.hosting.server_thread import HostedServer
from dynamo_ray.actors.keeper import roster
from dynamo_ray.core.keeper.restarts import may_load
from dynamo_ray.process import memory
from dynamo_ray.profiles import restarts
from dynamo_ray.server.host import resident
from dynamo_ray.server.ray_settings import DAY_S, memory_threshold

POLL_S = 2.0
MARGIN = 0.05  # the share of the memory that Ray frees beyond its threshold when it kills
STEP = 16 * 2**20  # the size is saved again when it has changed by this much


class NoMemoryError(Exception):
    """A member waits until its machine has the memory to start it."""


class MemoryKills:
    """The kill for memory, if any, of a member's last process: its `cause`, and its size."""

    def __init__(self, cluster: str, member: str, life: roster.Life) -> None:
        self._names, self._life = (cluster, member), life
        self._began_at, self._began_wall_s = time.monotonic(), time.time()
        size, kills = restarts.last_size(cluster, member, life.entry)
        self.cause = restarts.NO_MEMORY if size and restarts.oom_kill_count() > kills else ""
        if life.cause == roster.NO_MEMORY:
            self.cause = life.cause
        self._needed = size if self.cause else 0

    def check(self) -> None:
        """Raise NoMemoryError if starting now would get the member killed again."""
        if not self.cause or not (total := memory.memory()):
            return
        needed = max(0, self._needed - resident())
        free = int(total * (memory_threshold(os.environ) - MARGIN)) - memory.used()
        free = max(STEP, free) if self._needed else free  # waiting would free next to nothing
        if not may_load(needed, free, self._life.failures, time.monotonic() - self._began_at):
            raise NoMemoryError(
                f"{self.cause}, and it waits for room for its {self._needed >> 20} MiB; end other"
                " work on that machine, or add memory"
            )

    def follow(self, hosted: HostedServer, stopping: threading.Event) -> None:
        """Keep the file up to date, until `stopping`."""
        saved = 0, 0
        while True:
            size = max(resident(), self._needed if hosted.server is None else 0)
            if (kills := restarts.oom_kill_count()) != saved[1] or abs(size - saved[0]) >= STEP:
                saved = size, kills
                restarts.save_size(*self._names, self._life.entry, size, kills)
            if stopping.wait(POLL_S):
                return

    def advice(self) -> list[str]:
        if not self.cause or time.monotonic() - self._began_at > DAY_S:
            return []
        at = time.strftime("%H:%M UTC", time.gmtime(self._began_wall_s))
        return [
            f"{self._names[1]} was restarted at {at}: {self.cause}; give other work on that machine"
            " less memory, or lower --node-memory"
        ]
