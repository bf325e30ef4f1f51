"""Runs the steps and pauses of a node's CommandQueue (core/node/command_queue.py)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from dynamo_ray.core.node.command_queue import CommandQueue
from dynamo_ray.core.node.node import Node
from dynamo_ray.process import runtime
from dynamo_ray.server.member import Member
from dynamo_ray.server.node.requests import partition_to_sort

Request = tuple[Any, int, int, list[Any]]  # the connection, call, kind and fields


class CommandDriver:
    def __init__(self, member: Member, node: Node, serve: Callable[[*Request], None]) -> None:
        self._member, self._serve = member, serve
        self._queue = CommandQueue[Request].of(node)
        self._is_busy = False  # in a step or a pause

    @property
    def is_idle(self) -> bool:
        return not self._is_busy

    def on_message(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        to_sort = partition_to_sort(kind, fields, self._member.ring.partitions)
        if due := self._queue.add((connection, call, kind, fields), to_sort, runtime.monotonic()):
            self._serve(*due)
        if not self._is_busy:
            self._step()

    def _step(self) -> None:
        self._is_busy = bool(self._queue)
        if not self._is_busy:
            return
        began_s, member = runtime.monotonic(), self._member
        try:
            if request := self._queue.step(began_s):
                self._serve(*request)
        finally:
            member.longest_stall_s = max(member.longest_stall_s, runtime.monotonic() - began_s)
            # The append and the reply, which are already scheduled, belong to the step.
            asyncio.get_running_loop().call_soon(self._pause, began_s)

    def _pause(self, began_s: float) -> None:
        pause_s = self._queue.pause_s(began_s, runtime.monotonic())
        asyncio.get_running_loop().call_later(pause_s, self._step)
