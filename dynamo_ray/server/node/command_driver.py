"""Runs a node's bulk work in slices, between which the event loop serves small requests.

The work waits in a CommandQueue (core/node/command_queue.py), which also sets the pauses.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable

from dynamo_ray.core.node.command_queue import CommandQueue
from dynamo_ray.process import runtime
from dynamo_ray.server.fail_stop import stop_if_invariant_failed
from dynamo_ray.server.member_server import MemberServer

Slice = Callable[[], None]
_log = logging.getLogger("dynamo_ray.server")


class SliceDriver:
    def __init__(self, member: MemberServer, queue: CommandQueue[Slice]) -> None:
        self._member, self._queue = member, queue
        self._is_busy = False  # in a step or a pause
        self._due: deque[Slice] = deque()  # pushed out of the full queue; the first is running

    @property
    def is_idle(self) -> bool:
        return not self._is_busy

    def add(self, work: Slice, to_sort: int | None = None) -> None:
        """Run `work` in its turn, which may be now. It needs the partition `to_sort` in order."""
        if due := self._queue.add(work, to_sort, runtime.monotonic()):
            self._run_now(due)
        if not self._is_busy:
            self._step()

    def _run_now(self, work: Slice) -> None:
        # Work may add its next slice, and so push out another one. That must not nest.
        self._due.append(work)
        if len(self._due) > 1:
            return
        while self._due:
            try:
                self._due[0]()
            except Exception as error:  # the rest belongs to other senders
                stop_if_invariant_failed(error)
                _log.exception("unexpected error in a slice of bulk work")
            finally:
                self._due.popleft()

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
