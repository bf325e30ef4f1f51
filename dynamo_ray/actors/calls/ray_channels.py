"""The client side of `transport="ray"`, which sends requests as actor calls instead of over TCP."""

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

import msgpack
import ray

from dynamo_ray.actors.calls import identity
from dynamo_ray.actors.calls.replies import replies
from dynamo_ray.actors.calls.sealing import Key
from dynamo_ray.actors.fleet import COORDINATOR
from dynamo_ray.actors.fleet.lookup import check_identity
from dynamo_ray.actors.fleet.registry import find, member_names, members
from dynamo_ray.actors.ray_state import ray_key
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.messages.kinds import NAME
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.release import OWN
from dynamo_ray.errors import ClusterNotFoundError, StepFailedError
from dynamo_ray.process.worker_thread import in_daemon_thread
from dynamo_ray.wire.calls import RAY_CALL_BITS, Channel, OnFailure, OnReply
from dynamo_ray.wire.errors import Failure
from dynamo_ray.wire.options import ignore

CALL_S = 10.0
READ_S = 2.0
FIND_S = 0.1
# Clocks drift apart, which would prolong the windows of puts. A slow reading would shorten them.
REREAD_S, QUICK_S = 5.0, 0.02
MAX_DRIFT = 1e-4  # of two clocks without a time service
RENAME_S = 2.0  # a coordinator that has restarted no longer knows the client's name

OwnName = Callable[[], ClientName]


class RayChannel(Channel):
    def __init__(
        self,
        handle: Any,
        find: Callable[[], Any],
        own_name: OwnName | None = None,
        key: Key | None = None,
    ) -> None:
        self._handle, self._key = handle, key
        self._find = find
        self._own_name, self._renames_at = own_name, 0.0
        self._first = secrets.randbits(63 - RAY_CALL_BITS) << RAY_CALL_BITS
        self._calls = 0
        self._reading_ms, self._reading_at, self._rereads_at = 0, 0.0, 0.0
        self._waiting: set[asyncio.Task[None]] = set()

    @property
    def connected(self) -> bool:
        """Whether the coordinator's actor has been found. It may have died since."""
        return self._handle is not None

    def call(
        self,
        kind: int,
        fields: Sequence[Any],
        on_reply: OnReply,
        on_failure: OnFailure,
        timeout_s: float | None = None,
    ) -> int:
        if self._handle is None or self._key is None:
            on_failure(Failure.UNSENT)
            return 0
        if self._reading_ms and time.monotonic() >= self._rereads_at:
            self._rereads_at = time.monotonic() + REREAD_S
            self._spawn(self._reread_clock(self._handle))
        if self._own_name is not None and time.monotonic() >= self._renames_at:
            self._renames_at = time.monotonic() + RENAME_S
            self.call(NAME, self._own_name(), ignore, ignore)
        self._calls += 1
        call = self._first + self._calls % (1 << RAY_CALL_BITS)
        request = msgpack.packb((call, kind, *fields))
        work = self._call(
            self._handle, self._key, request, on_reply, on_failure, timeout_s or CALL_S
        )
        self._spawn(work).add_done_callback(partial(_fail_if_cancelled, on_failure))
        return call

    def start(self) -> None:
        if self._handle is None and not self._waiting:
            self._spawn(self._find_actor())

    async def _find_actor(self) -> None:
        backoff = Backoff(FIND_S, READ_S)
        while self._handle is None and ray.is_initialized():  # or the lookup would start a Ray
            try:
                handle = await in_daemon_thread(self._find)  # blocks while Ray's GCS is down
                self._key = await in_daemon_thread(partial(ray_key.get, [handle]))
                await self._read_clock(handle)
                self._handle = handle
            except ClusterNotFoundError, StepFailedError, ray.exceptions.RayError, TimeoutError:
                await asyncio.sleep(backoff.next_s())

    async def _read_clock(self, handle: Any) -> None:
        self.take_reading(await _reading_of(handle))

    async def _reread_clock(self, handle: Any) -> None:
        began = time.monotonic()
        with contextlib.suppress(ray.exceptions.RayError, TimeoutError):
            reading_ms = await _reading_of(handle)
            is_quick = time.monotonic() < began + QUICK_S
            if (is_quick or reading_ms >= self._earliest_remote_ms()) and self._handle is handle:
                self.take_reading(reading_ms)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._waiting.add(task)
        task.add_done_callback(self._waiting.discard)
        return task

    def remote_expiry(self, timeout_ms: int) -> int:
        """Return the deadline `timeout_ms` from now, in ms on the coordinator's monotonic clock."""
        if not self._reading_ms:
            return 0
        return self._reading_ms + int((time.monotonic() - self._reading_at) * 1000) + timeout_ms

    def _earliest_remote_ms(self) -> int:
        # Only calls renew the reading, so it may be days old.
        return self.remote_expiry(-int((time.monotonic() - self._reading_at) * 1000 * MAX_DRIFT))

    def take_reading(self, reading_ms: int) -> None:
        self._reading_ms, self._reading_at = reading_ms, time.monotonic()
        self._rereads_at = self._reading_at + REREAD_S

    async def _call(
        self,
        handle: Any,
        key: Key,
        request: bytes,
        on_reply: OnReply,
        on_failure: OnFailure,
        timeout_s: float,
    ) -> None:
        try:
            call = handle.handle.remote(key.seal(request), *OWN)
            answer = await asyncio.wait_for(asyncio.wrap_future(call.future()), timeout_s)
        except TimeoutError:
            on_failure(Failure.TIMED_OUT)
        except ray.exceptions.RayError as error:
            if isinstance(error, ray.exceptions.ActorDiedError) and self._handle is handle:
                self._handle = None  # the coordinator returns as a new actor
                self._spawn(self._find_actor())
            on_failure(Failure.LOST)
        else:
            _, kind, *fields = msgpack.unpackb(key.open(answer), raw=False)
            if kind == Refused.KIND and fields[:1] == [Code.EXPIRED]:
                # The actor may have been restarted on a machine with a different monotonic time.
                with contextlib.suppress(ray.exceptions.RayError, TimeoutError):
                    await self._read_clock(handle)
            on_reply(kind, fields)

    def set_address(self, address: tuple[str, int]) -> None:
        """Start looking up the coordinator's actor. `address` is ignored, as Ray needs none."""
        self.start()

    def close(self) -> None:
        self._handle = None
        for task in tuple(self._waiting):
            task.cancel()


async def _reading_of(handle: Any) -> int:
    reading = handle.reading.remote().future()
    return int(await asyncio.wait_for(asyncio.wrap_future(reading), READ_S))


def _fail_if_cancelled(on_failure: OnFailure, task: asyncio.Task[None]) -> None:
    if task.cancelled():
        on_failure(Failure.LOST)


def _find_own(name: str, cluster_id: str, coordinator: str) -> Any:
    """Return a coordinator's actor, unless the name has passed to another cluster."""
    handle = find(name, COORDINATOR, coordinator)
    if cluster_id:
        with identity.only(name, cluster_id):
            check_identity(name)
    return handle


def ray_channels(
    name: str, cluster_id: str = "", own_name: OwnName | None = None
) -> dict[str, Any]:
    """Return {coordinator name: channel} for the cluster `name`, which must be running in Ray."""
    names = member_names(name, COORDINATOR)
    if not names:
        raise ClusterNotFoundError(
            f"cluster {name!r} is not running in the Ray cluster that this process is connected"
            " to; check the name, or start the cluster"
        )
    lookups = {one: partial(_find_own, name, cluster_id, one) for one in names}
    handles = members(name, COORDINATOR)
    key = ray_key.get(handles.values())
    channels = {one: RayChannel(handles.get(one), lookups[one], own_name, key) for one in names}
    clocks = {one: handle.reading.remote() for one, handle in handles.items() if one in channels}
    for one, reading_ms in replies(clocks, READ_S).items():
        channels[one].take_reading(reading_ms)
    return channels


def ray_channel(
    name: str, record: MemberRecord, cluster_id: str = "", own_name: OwnName | None = None
) -> RayChannel:
    channel = RayChannel(None, partial(_find_own, name, cluster_id, record.name), own_name)
    channel.start()
    return channel
