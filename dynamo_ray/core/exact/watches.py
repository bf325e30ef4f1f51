"""The storage node's side of watching linearizable keys for changes (coordination/watches.py).

The watching coordinator is notified when this node's copy of the key changes (committed or not),
the value expires, or the node can no longer take part in Paxos for the key.
"""

from math import inf

from dynamo_ray.core.deadlines import Deadlines
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import content_in
from dynamo_ray.core.exact.content import has_no_margin, lifetime_end_ms, lifetime_of, shown_version
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.effects import Reply, ReplyTo, Wake
from dynamo_ray.core.messages.long_polls import Subscribers
from dynamo_ray.core.messages.watches import Poll, Watch

NEAR_MS = 1000  # an expiry that is closer than this gets a timer, instead of waiting for a tick


class OwnerWatches:
    def __init__(self, acceptor: Acceptor) -> None:
        self._acceptor = acceptor
        self._registers = acceptor.registers
        self._subscribers = Subscribers(self._begin, self._end)
        self._expiries = Deadlines[Watch]()
        self._wake_ms = inf
        self._now_ms = 0

    @property
    def has_changes(self) -> bool:
        """True if a watched key has a change that `on_changed` has not yet processed."""
        return bool(self._registers.touched)

    def on_poll(self, to: ReplyTo, poll: Poll, now_ms: int) -> list[Reply | Wake]:
        self._now_ms = now_ms
        self._subscribers.on_poll(to, poll, now_ms / 1000)
        return self._effects()

    def on_changed(self) -> list[Reply | Wake]:
        """Return notifications for the coordinators that watch keys whose version has changed."""
        touched, self._registers.touched = self._registers.touched, {}
        for partition, key in touched:
            version = self._registers.awaited.get(partition, {}).get(key)
            if version is not None and version != shown_version(self._content(partition, key)):
                self._subscribers.notify((key, version))
        return [*self._subscribers.take_replies(self._now_ms / 1000)]

    @property
    def is_idle(self) -> bool:
        return self._subscribers.is_idle

    def on_tick(self, now_ms: int) -> list[Reply | Wake]:
        awaited = self._registers.awaited
        for partition in [one for one in awaited if not self._acceptor.votes_for(one)]:
            for watch in list(awaited[partition].items()):
                self._subscribers.notify(watch)
        self._subscribers.on_tick(now_ms / 1000)
        return self.on_wake(now_ms)

    def on_wake(self, now_ms: int) -> list[Reply | Wake]:
        self._now_ms = now_ms
        if now_ms >= self._wake_ms:
            self._wake_ms = inf
        for watch in self._expiries.pop_due(now_ms):
            self._subscribers.notify(watch)
        return self._effects()

    def _begin(self, watch: Watch) -> None:
        key, version = watch
        partition = self._partition_of(key)
        content = self._content(partition, key)
        if not self._acceptor.votes_for(partition) or version != shown_version(content):
            self._subscribers.notify(watch)
            return
        other = self._registers.awaited.get(partition, {}).get(key)
        if other is not None:  # its register was rolled back
            self._subscribers.notify((key, other))
        self._registers.awaited.setdefault(partition, {})[key] = version
        if ttl_ms := lifetime_of(content)[0]:
            # A new lifetime comes with a new version, so this time holds as long as the watch.
            age_ms = self._acceptor.age_ms(partition, key, content, self._now_ms)
            left_ms = lifetime_end_ms(ttl_ms, has_no_margin(content)) - age_ms
            self._expiries.set(watch, self._now_ms + left_ms)

    def _end(self, watch: Watch) -> None:
        key, version = watch
        partition, awaited = self._partition_of(key), self._registers.awaited
        if awaited.get(partition, {}).get(key) == version:
            self._expiries.discard(watch)
            del awaited[partition][key]
            if not awaited[partition]:
                del awaited[partition]

    def _partition_of(self, key: bytes) -> int:
        return partition_of(key, len(self._registers.maps))

    def _content(self, partition: int, key: bytes) -> bytes:
        register = self._registers.maps[partition].get(key) if key else None
        return b"" if register is None else content_in(register)

    def _effects(self) -> list[Reply | Wake]:
        out: list[Reply | Wake] = [*self._subscribers.take_replies(self._now_ms / 1000)]
        due_ms = self._expiries.earliest
        if due_ms < min(self._wake_ms, self._now_ms + NEAR_MS):
            self._wake_ms = due_ms
            out.append(Wake(max(0, int(due_ms) - self._now_ms) + 1))  # a timer may fire early
        return out
