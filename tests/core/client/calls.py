"""Drives a client's call without I/O: the test plays its coordinators, and time moves as needed."""

from types import SimpleNamespace
from typing import Any, NamedTuple

from dynamo_ray.core.client.attempts import Attempt
from dynamo_ray.core.client.call import Answer, Call, State
from dynamo_ray.core.client.coordinators import Coordinators
from dynamo_ray.core.client.timeouts import Timeouts
from dynamo_ray.core.settings import Settings


class Named(str):
    connected = has_pings = True


class Sent(NamedTuple):
    coordinator: str
    message: Any
    pause_s: float = 0.0


class Played:
    """A call to coordinators that are tried by name. Each event returns what follows from it."""

    def __init__(self, message, names, timeout_s=60.0, is_update=False):
        self.now, self.pending, self.cancelled, self.partial = 0.0, [], set(), []
        self.all = [*map(Named, names)]
        coordinators, timeouts = Coordinators(), Timeouts(SimpleNamespace(settings=Settings()), 0)
        coordinators.use(self.all)
        coordinators._by_load = lambda some, turn: sorted(some)
        self.call = Call(coordinators, timeouts, message, timeout_s, 0, self._awaits, is_update)

    def _awaits(self, row):
        return row not in self.cancelled

    def start(self):
        return self._shown(self.call.start(next(iter(self.all), None), self.now))

    def on_reply(self, reply, request=None):
        """Answer the last attempt that has sent `request`, or else the last of all."""
        return self._shown(self.call.on_reply(self._take(request), reply, self.now))

    def on_failure(self, maybe_applied, request=None):
        return self._shown(self.call.on_failure(self._take(request), maybe_applied, self.now))

    def on_silence(self, silent):
        """Leave pings to `silent` unanswered, until the call acts or half a second has passed."""
        until, out = self.now + 0.5, []
        while not out and self.call.wake_at < until:
            out = self.wake([one for one in self.all if one != silent])
        return out

    def on_deadline(self):
        self.now = self.call._deadline.at
        return self._shown(self.call.on_wake((), self.now))

    def wake(self, heard=()):
        self.now = max(self.now, self.call.wake_at)
        return self._shown(self.call.on_wake(heard, self.now))

    def _take(self, request):
        fitting = [one for one in self.pending if request in (one, one.message)] or self.pending
        self.pending.remove(attempt := fitting[-1])
        return attempt

    def _shown(self, effects):
        began, out = self.now, []
        self.call.check_invariants(self.now)
        while self.call.state is State.PAUSED:
            self.now = self.call.wake_at
            effects += self.call.on_wake((), self.now)
            self.call.check_invariants(self.now)
            is_waiting = self.call.state is State.PAUSED
            assert not is_waiting or self.call.wake_at > self.now, "its driver would spin"
        for one in effects:
            if isinstance(one, Attempt):
                self.pending.append(one)
                out.append(Sent(one.coordinator, one.message, round(self.now - began, 6)))
            elif isinstance(one, Answer):
                (self.partial if one.open_rows else out).append(one)
        return out
