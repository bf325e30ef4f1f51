"""Checks that Redis pipelines keep their order, and that a read of several keys sees one moment.

One client pipelines writes to a group of keys, so the group goes through a known sequence of
states. Each read must show one of those, and the reads of a pipeline must show them in order. A
write of unknown outcome may take effect at any later time, so the writer then takes a new group.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

from dynamo_ray.add_ons.redis.sim.commands import Channel, Command, ErrorReply, NotSentError
from dynamo_ray.core.messages.exact import Kind, Outcome
from dynamo_ray.sim.checkers.linearizable import NoResult
from dynamo_ray.sim.workloads.exact import ExactCall, ExactHistory

NAMES = b"a", b"b", b"c"
State = dict[bytes, bytes]  # the keys that exist


@dataclass
class Reads:
    """A pipeline of reads: each command that has succeeded, with its reply."""

    sent: float
    answered: float
    replies: list[tuple[Command, Any]]


@dataclass
class Group:
    prefix: bytes
    writes: list[ExactCall] = field(default_factory=list)
    reads: list[Reads] = field(default_factory=list)

    def violations(self) -> Iterator[str]:
        writes = [write for write in self.writes if write.end is not NoResult.NOT_DONE]
        states: list[State] = [{}]
        for write in writes:
            others = {key: value for key, value in states[-1].items() if key != write.key}
            states.append(others if write.value is None else others | {write.key: write.value})
        for reads in self.reads:
            at = sum(write.is_done and (write.answered or 0) < reads.sent for write in writes)
            last = sum(write.called <= reads.answered for write in writes)
            possible = states[at : last + 1]
            for command, reply in reads.replies:
                while at <= last and _reply_in(states[at], command) != reply:
                    at += 1
            if at > last:
                yield f"{reads.replies} is not what {possible} would answer in this order"


def _reply_in(state: State, command: Command) -> Any:
    name, *keys = command
    values = [state.get(key) for key in keys if isinstance(key, bytes)]
    if name == "KEYS":
        return sorted(state)
    return len(values) - values.count(None) if name == "EXISTS" else values


class OrderHistory:
    """The groups of keys. Their writes also go into `exact`, whose checkers see all keys."""

    def __init__(self, exact: ExactHistory) -> None:
        self._exact = exact
        self.groups = [Group(b"order:0:")]
        self._count = 0

    def violations(self) -> Iterator[str]:
        for group in self.groups:
            yield from group.violations()

    async def write(self, channel: Channel, rng: Random) -> None:
        """Send a pipeline of writes. Only one client may call this."""
        group, writes, commands = self.groups[-1], [], list[Command]()
        for _ in range(rng.randint(2, 6)):
            self._count += 1
            key, value = group.prefix + rng.choice(NAMES), b"%d" % self._count
            # GETSET reads first, so a later SET would overtake it.
            name = rng.choice(("SET", "GETSET", "DEL"))
            commands.append((name, key) if name == "DEL" else (name, key, value))
            kind, stored = (Kind.DELETE, None) if name == "DEL" else (Kind.PUT, value)
            writes.append(
                ExactCall("pipe", key, kind, stored, called=channel.now_us, is_redis=True)
            )
            self._exact.of.setdefault(key, []).append(writes[-1])
        group.writes += writes
        replies: list[Any]
        try:
            replies = await channel.send(*commands)
        except NotSentError:
            replies = [ErrorReply("not sent")] * len(writes)
        except OSError:
            replies = [ErrorReply("UNKNOWN")] * len(writes)
        for write, reply in zip(writes, replies, strict=True):
            write.answered = channel.now_us
            if not isinstance(reply, ErrorReply):
                write.end = Outcome.DONE
            elif not str(reply).startswith("UNKNOWN"):
                write.end = NoResult.NOT_DONE
        if any(write.end is NoResult.UNKNOWN for write in writes):
            self.groups.append(Group(b"order:%d:" % len(self.groups)))

    async def read(self, channel: Channel, rng: Random) -> None:
        group, sent = self.groups[-1], channel.now_us
        keys = [group.prefix + name for name in rng.sample(NAMES, len(NAMES))]
        gets: list[Command] = [("GET", key) for key in keys]
        choices: list[list[Command]] = [
            gets,
            [("MGET", *keys)],
            [("MGET", *keys[:2]), ("EXISTS", *keys), gets[2]],
            [("MULTI",), *gets, ("EXEC",)],
            [("KEYS", group.prefix + b"*")],
        ]
        commands = rng.choice(choices)
        try:
            replies = await channel.send(*commands)
        except OSError:
            return
        if commands[0] == ("MULTI",):
            commands, replies = [("MGET", *keys)], replies[-1:]
        seen = [
            (command, [reply] if command[0] == "GET" else reply)
            for command, reply in zip(commands, replies, strict=True)
            if not _has_error(reply)
        ]
        group.reads.append(Reads(sent, channel.now_us, seen))


def _has_error(reply: Any) -> bool:
    return any(map(_has_error, reply)) if isinstance(reply, list) else isinstance(reply, ErrorReply)
