"""Serves the live monitoring page from a background thread while the demo runs."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import Future
from contextlib import AsyncExitStack, contextmanager
from typing import TYPE_CHECKING

from dynamo_ray.profiles.files import load_profile

from ..monitor.metrics import opener
from ..monitor.ui import start_server
from ..options import Target

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dynamo_ray.client.transport.session import Session
    from dynamo_ray.monitor.site import Service

READY_S, POLL_S = 5.0, 0.1


class DemoPage:
    """The demo's monitoring web page. `link` is its URL, or empty if it is not being served."""

    def __init__(self, name: str) -> None:
        self.link = ""
        self._name = name
        self._service: Service | None = None
        self.is_ready = threading.Event()
        self.stopped: Future[None] = Future()

    def note(self, sentence: str) -> None:
        if self._service is not None:
            self._service.poller.notes.append((time.time(), sentence))

    def end(self, sentence: str) -> None:
        if self._service is not None and not self._service.poller.ended:
            self._service.poller.ended = sentence

    async def serve(self) -> None:
        """Serve the monitoring page until stopped. Sets `is_ready` when startup ends or fails."""
        try:
            async with AsyncExitStack() as stack:
                self._service = await start_server(stack, self._open)
                self.link = self._service.link
                self.is_ready.set()
                await asyncio.wrap_future(self.stopped)
        finally:
            self.is_ready.set()

    async def _open(self) -> tuple[Session, str]:
        while (profile := load_profile(self._name)) is None:
            if self._service is not None:
                self._service.poller.problem = "its nodes are being started"
            await asyncio.sleep(POLL_S)
        return await opener(Target(self._name, None, profile.token))()


@contextmanager
def demo_page(name: str, *, wanted: bool) -> Iterator[DemoPage]:
    page = DemoPage(name)
    if not wanted:
        yield page
        return
    thread = threading.Thread(target=lambda: asyncio.run(page.serve()), name="page", daemon=True)
    thread.start()
    page.is_ready.wait(READY_S)
    try:
        yield page
    finally:
        page.stopped.set_result(None)
        thread.join(READY_S)
