"""Runs a node's bulk work in slices, between which the event loop serves small requests.

The work waits in a CommandQueue (core/node/command_queue.py), which also sets the pauses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from dynamo_ray.core.node.command_queue import CommandQueue
from dynamo_ray.process import runtime
from dynamo_ray.server.member import Member

Slice = Callable[[], None]


class SliceDriver:
    def __init__(self, member: Member, queue: CommandQueue[Slice]) -> None:
        self._member, self._queue = member, queue
        self._is_busy = False  # in a step or a pause

    @property
    def is_idle(self) -> bool:
        return not self._is_busy

    def add(self, work: Slice, to_sort: int | None = None) -> None:
        """Run `work` in its turn, which may be now. It needs the partition `to_sort` in order."""
        if due := self._queue.add(work, to_sort, runtime.monotonic()):
            due()
        if not self._is_busy:
            self._step()

    def _step(self) -> None:
        self._is_busy = bool(self._queue)
        if not self._is_busy:
            return
        began_s, member = runtime.monotonic(), self._member
        try:
            if work := self._queue.step(began_s):
                work()
        finally:
            member.longest_stall_s = max(member.longest_stall_s, runtime.monotonic() - began_s)
            # The append and the reply, which are already scheduled, belong to the step.
            asyncio.get_running_loop().call_soon(self._pause, began_s)

    def _pause(self, began_s: float) -> None:
        pause_s = self._queue.pause_s(began_s, runtime.monotonic())
        asyncio.get_running_loop().call_later(pause_s, self._step)
