"""The interface between a coordinator and the services that add-ons run inside it."""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Protocol

from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.settings import Settings
from dynamo_ray.server.coordinator.activity_driver import ActivityDriver
from dynamo_ray.server.time_driver import TimeDriver
from dynamo_ray.wire.listener import Listener

Answer = Callable[[Any], None]
Handler = Callable[[Any, float, Answer, Hashable], None]


class ServiceHost(Protocol):
    """The interface that a coordinator offers to add-on services, such as the Redis port."""

    leaving: bool
    listener: Listener | None
    time: TimeDriver
    activity: ActivityDriver

    @property
    def settings(self) -> Settings: ...
    def ask(
        self, message: Any, expires: float, answer: Answer, client: Hashable = None
    ) -> None: ...
    def spawn(self, work: Coroutine[Any, Any, None], /) -> asyncio.Task[None]: ...


class Service:
    """Base class of add-on services in a coordinator. Its event hooks do nothing by default."""

    def handlers(self) -> dict[type, Handler]:
        """Return a handler (request, deadline, reply callback, client) for each type served."""
        return {}

    def follow_settings(self, cluster_id: bytes, call_in_loop: Callable[..., object]) -> None:
        """Poll Ray for changes to this service's settings. Runs outside the event loop's thread."""

    def on_settings(self, settings: Settings) -> None:
        """Adopt the limits that were raised without a restart."""

    def set_secrets(self, secrets: list[bytes]) -> None:
        """Accept the tokens of `secrets`, and disconnect the clients that used any other."""

    def old_secret_users(self) -> list[str]:
        """Return the host of each client that logged in with a token of an old secret."""
        return []

    @property
    def is_idle(self) -> bool:
        """Whether the service can do with one tick per second."""
        return True

    def on_tick(self, now: float) -> None:
        """Run the service's periodic work. `now` is the monotonic time in seconds."""

    async def drain(self, timeout_s: float) -> None:
        """Finish the service's requests in progress, before the coordinator shuts down."""

    def stop_serving(self) -> None:
        """Stop accepting clients, because the coordinator has been removed from the cluster."""

    def close(self) -> None:
        """Shut the service down at once, without finishing its requests in progress."""

    def status(self) -> dict[str, Any]:
        return {}

    def metrics(self) -> dict[str, Rows]:
        return {}
