"""The clocks of the store's members and clients, which a test can move forward."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from dynamo_ray.core.messages.kinds import ACTIVITY, NAME, RELAY
from dynamo_ray.process import runtime
from dynamo_ray.process.worker_thread import WorkerThread
from dynamo_ray.server.coordinator.server import CoordinatorServer
from dynamo_ray.testing import unmocked
from dynamo_ray.wire.connections import Connection


class _Thread(threading.local):
    """Whether the current thread works for the members."""

    is_members = False

    def mark(self) -> None:
        self.is_members = True


_thread = _Thread()


class _MembersWorker(WorkerThread):
    def run(self, act: Callable[[], Any]) -> asyncio.Future[Any]:
        if self._thread is None:
            super().run(_thread.mark)
        return super().run(act)


def use_members_time() -> None:
    """Give the running event loop and its threads the members' monotonic time."""
    _thread.mark()
    threads = ThreadPoolExecutor(thread_name_prefix="dynamo_ray-testing", initializer=_thread.mark)
    asyncio.get_running_loop().set_default_executor(threads)


class Clock:
    """Runs `ahead_s` ahead of the system's clocks.

    The wall time and the monotonic time move together, and timers do not move. To a member, that
    is a machine that has slept, so it neither distrusts the time nor suspects a node.

    The monotonic time moves only in the members' threads, so that no call of a client times out.
    The clients' wall time moves, and so does the clock by which they hold locks.
    """

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def translate_deadlines(self, coordinator: CoordinatorServer) -> None:
        """Make `coordinator` convert each request's deadline to the members' time."""
        handle = coordinator.on_message

        def on_message(connection: Any, call: int, kind: int, fields: list[Any]) -> None:
            if kind not in (ACTIVITY, NAME, RELAY):  # these have no deadline
                ahead_ms, (expires_ms, *body) = int(self.ahead_s * 1000), fields
                fields = [expires_ms + ahead_ms, *body]
            handle(connection, call, kind, fields)

        # An interceptor would take the requests before `on_message` sees them.
        vars(coordinator).update(on_message=on_message, interceptor_for=lambda _: None)

    @contextmanager
    def installed(self) -> Iterator[None]:
        monotonic = runtime.monotonic
        booted_s = unmocked.wall_s() - monotonic()

        def wall_s() -> float:  # no mock of the time moves this
            return booted_s + monotonic()

        # Deadlines go by the time in the other side's last ping. If the clock moved while that was
        # under way, all requests until the next ping would arrive expired. So each side uses its
        # own time instead.
        remote_ms = property(
            lambda connection: int(connection.heard_at * 1000),
            lambda connection, reported: vars(connection).update(remote_ms=reported),
        )
        with (
            patch.multiple(
                runtime,
                monotonic=lambda: monotonic() + self.ahead_s * _thread.is_members,
                Executor=_MembersWorker,
                uptime_s=lambda: monotonic() + self.ahead_s,
                wall_s=lambda: wall_s() + self.ahead_s,
                wall_ms=lambda: int((wall_s() + self.ahead_s) * 1000),
            ),
            patch.object(Connection, "remote_ms", remote_ms, create=True),
        ):
            yield
