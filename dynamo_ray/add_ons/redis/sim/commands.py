"""Sends random Redis commands, and records them as operations for the linearizability checker.

Each command is first recorded with an unknown outcome, and the record is updated from the reply.
For example, a GETSET that returned `a` becomes a compare-and-set from `a`, and a DEL that returned
0 becomes a read of an absent key. Any error except UNKNOWN is recorded as having had no effect.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

from dynamo_ray.core.messages.exact import IF_PRESENT, Kind, Outcome
from dynamo_ray.sim.checkers.linearizable import NoResult
from dynamo_ray.sim.workloads.exact import ExactCall, ExactHistory

Command = Sequence[bytes | str | int]
ROUNDING_MS = 2  # the coordinator and the owner each read their clock in whole ms
SWAP_SCRIPT = """
local old = redis.call('GET', KEYS[1])
if (old or '') == ARGV[1] then redis.call('SET', KEYS[1], ARGV[2]) end
return old
"""


class ErrorReply(Exception):
    """An error that a Redis server sent. Its text begins with the error's code."""


class NotSentError(OSError):
    """Raised if a command was not sent, because no connection could be made."""


class Channel(Protocol):
    """A test client's Redis connection. It never reconnects silently: a failure raises OSError."""

    @property
    def now_us(self) -> int: ...

    async def send(self, *commands: Command) -> list[Any]:
        """Send the commands as one pipeline, and return their replies, which may be ErrorReply."""


@dataclass
class RedisCommands:
    """A test client that sends random Redis commands, with values unique across all clients."""

    _name: str
    _channel: Channel
    _history: ExactHistory
    _rng: Random
    _numbers: Iterator[int]
    _ttl_share: float
    _last_read: dict[bytes, bytes | None] = field(default_factory=dict)

    async def run_any(self, key: bytes) -> ExactCall:
        writes = [self.set, self.set_nx, self.getset, self.incr, self.delete, self.expire]
        compound = [self.multi, self.watch, self.watch, self.script]
        return await self.run(self._rng.choice([*[self.get] * 3, *writes, *compound]), key)

    async def run(self, command: Callable[[ExactCall], Awaitable[None]], key: bytes) -> ExactCall:
        """Run `command`, a method of this class, on `key`, and return its record in the history."""
        one = ExactCall(self._name, key, Kind.GET, called=self._channel.now_us, is_redis=True)
        self._history.of.setdefault(key, []).append(one)
        try:
            await command(one)
        except ErrorReply as error:
            one.end = NoResult.UNKNOWN if str(error).startswith("UNKNOWN") else NoResult.NOT_DONE
        except NotSentError:
            one.end = NoResult.NOT_DONE
        except OSError:
            return one
        one.answered = self._channel.now_us
        return one

    async def get(self, one: ExactCall) -> None:
        self._as_read(one, await self._reply(("GET", one.key)))

    async def set(self, one: ExactCall) -> None:
        await self._reply(("SET", one.key, self._as_put(one), *self._lifetime(one)))
        one.end = Outcome.DONE

    async def set_nx(self, one: ExactCall) -> None:
        one.condition = 0
        reply = await self._reply(("SET", one.key, self._as_put(one), "NX", *self._lifetime(one)))
        one.end = Outcome.REFUSED if reply is None else Outcome.DONE

    async def getset(self, one: ExactCall) -> None:
        _require(one, await self._reply(("SET", one.key, self._as_put(one), "GET")))
        one.end = Outcome.DONE

    async def incr(self, one: ExactCall) -> None:
        total = await self._reply(("INCRBY", one.key, self._as_add(one)))
        one.end, one.shown = Outcome.DONE, b"%d" % total

    async def delete(self, one: ExactCall) -> None:
        one.kind = Kind.DELETE
        await self._if_present(one, ("DEL", one.key))

    async def expire(self, one: ExactCall) -> None:
        one.kind, one.ttl_ms = Kind.EXPIRE, 3_600_000
        if self._ttl_share:
            one.ttl_ms = self._rng.randint(1, 2000)
        await self._if_present(one, ("PEXPIRE", one.key, one.ttl_ms + ROUNDING_MS))

    async def multi(self, one: ExactCall) -> None:
        queued = ("GET", one.key), ("INCRBY", one.key, self._as_add(one))
        old, total = await self._reply(("UNWATCH",), ("MULTI",), *queued, ("EXEC",))
        _require(one, old)
        one.end, one.shown = Outcome.DONE, b"%d" % total

    async def watch(self, one: ExactCall) -> None:
        """Run WATCH, GET and a transaction that SETs the key. Record the outcome in `one`."""
        await self._reply(("UNWATCH",), ("WATCH", one.key))
        one.watched = self._channel.now_us
        read = await self.run(self.get, one.key)
        if not read.is_done:
            raise NotSentError("the connection that watched the key may be lost")
        await self._write_and_delete(one.key)
        one.called = self._channel.now_us
        _require(one, read.shown)
        replies = await self._reply(("MULTI",), ("SET", one.key, self._as_put(one)), ("EXEC",))
        one.end = NoResult.NOT_DONE if replies is None else Outcome.DONE

    async def script(self, one: ExactCall) -> None:
        expected = self._last_read.get(one.key)
        _require(one, expected)
        old = await self._reply(
            ("EVAL", SWAP_SCRIPT, 1, one.key, expected or b"", self._as_put(one))
        )
        if old == expected:
            one.end = Outcome.DONE
        else:
            self._as_read(one, old)

    async def _write_and_delete(self, key: bytes) -> None:
        """Sometimes set and delete the watched key, to test that WATCH notices an ABA change."""
        if self._rng.random() < 0.2:
            for command in (self.set, self.delete):
                if not (await self.run(command, key)).is_done:
                    raise NotSentError("the connection that watched the key may be lost")

    async def _if_present(self, one: ExactCall, command: Command) -> None:
        one.condition = IF_PRESENT
        if await self._reply(command):
            one.end = Outcome.DONE
        else:
            self._as_read(one, None)

    async def _reply(self, *commands: Command) -> Any:
        """Send a pipeline and return its last reply. Raises any error found in that reply."""
        *_, reply = await self._channel.send(*commands)
        for part in reply if isinstance(reply, list) else [reply]:
            if isinstance(part, ErrorReply):
                raise part
        return reply

    def _as_put(self, one: ExactCall) -> bytes:
        one.kind, one.value = Kind.PUT, b"%d" % (next(self._numbers) * 1000)
        return one.value

    def _as_add(self, one: ExactCall) -> bytes:
        one.kind, one.value = Kind.ADD, b"%d" % self._rng.randint(1, 9)
        return one.value

    def _as_read(self, one: ExactCall, value: bytes | None) -> None:
        one.kind, one.value, one.condition, one.expected, one.ttl_ms = Kind.GET, None, None, None, 0
        one.end, one.shown, one.version = Outcome.DONE, value, 0 if value is None else None
        self._last_read[one.key] = value

    def _lifetime(self, one: ExactCall) -> Command:
        if self._rng.random() >= self._ttl_share:
            return ()
        one.ttl_ms = self._rng.randint(1, 2000)
        return "PX", one.ttl_ms + ROUNDING_MS


def _require(one: ExactCall, value: bytes | None) -> None:
    one.condition, one.expected = 0 if value is None else IF_PRESENT, value


def unnoticed_writes(history: ExactHistory) -> Iterator[str]:
    """Describe each transaction that ran although its key was written between WATCH and EXEC."""
    for key, calls in history.of.items():
        writes = [one for one in calls if one.is_done and one.kind in (Kind.PUT, Kind.ADD)]
        for done in writes:
            for other in writes if done.watched is not None else ():
                if (done.watched or 0) <= other.called and (other.answered or 0) <= done.called:
                    yield f"{key!r}: {done.operation()} ran after {other.operation()}"
