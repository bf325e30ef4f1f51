"""The interface between a coordinator and the services that add-ons run inside it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Protocol

from dynamo_ray.core.membership.levels import Level
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.settings import Settings
from dynamo_ray.wire.listener import Listener

Answer = Callable[[Any], None]


class ServiceHost(Protocol):
    """The part of a coordinator that services use."""

    leaving: bool
    listener: Listener | None

    @property
    def settings(self) -> Settings: ...
    def ask(
        self, message: Any, expires: float, answer: Answer, client: Hashable = None
    ) -> None: ...
    def spawn(self, work: Coroutine[Any, Any, None], /) -> asyncio.Task[None]: ...


class Service:
    """The events that a coordinator passes to each service. By default they do nothing."""

    def handlers(self) -> dict[type, Callable[[Any, float, Answer], None]]:
        """Return the service's request types, each with a function like `ServiceHost.ask`."""
        return {}

    def follow_settings(self, cluster_id: bytes, call_in_loop: Callable[..., object]) -> None:
        """Poll Ray for the service's settings. The coordinator's actor runs this in a thread."""

    def on_levels(self, nodes_support: Callable[[Level], bool]) -> None:
        """Note which feature levels the storage nodes support now."""

    def on_tick(self, now: float) -> None:
        """Do the periodic work."""

    async def drain(self, timeout_s: float) -> None:
        """Finish the work in progress, before the coordinator leaves."""

    def stop_serving(self) -> None:
        """Turn clients away, because the coordinator has left."""

    def close(self) -> None:
        """End all work at once."""

    def status(self) -> dict[str, Any]:
        return {}

    def metrics(self) -> dict[str, Rows]:
        return {}
