"""A client's real state machines, for the scripts in which the script plays the coordinators.

The client has had quick answers from all of them, and its puts have their contexts. Each command is
a method of ClientStage.
"""

from types import SimpleNamespace

from dynamo_ray.core.client.attempts import Attempt
from dynamo_ray.core.client.call import Call, Ping
from dynamo_ray.core.client.coordinators import Coordinators
from dynamo_ray.core.client.replies import codes_of
from dynamo_ray.core.client.timeouts import DefaultTimeout, Timeouts
from dynamo_ray.core.messages.messages import ClientPut, Code, Failure, PutDone, Refused
from dynamo_ray.core.settings import Settings
from tests.core.client.calls import Named


class ClientStage:
    def run(self, command):
        verb, *words = command.split()
        self.lines = []
        named = dict(word.split("=") for word in words if "=" in word)
        getattr(self, verb)(*(word for word in words if "=" not in word), **named)
        return self.lines or ["ok"]

    def client(self, coordinators):
        self.now, self.hung, self.heard, self.pending, self.gone = 0.0, set(), [], {}, set()
        self.all = [Named(f"c{n}") for n in range(int(coordinators))]
        self.record = Coordinators()
        self.record.use(self.all)
        self.record._by_load = lambda some, turn: some
        for one in self.all:
            self.record.on_answers(one, 100, 0.001, 0.001, 0)

    def put(self, *keys, is_update=False):
        self.keys, count = keys, len(keys)
        columns = (
            [b"v"] * count,
            [b"read"] * count,
            [bytes(16)] * count,
            [0] * count,
        )
        message = ClientPut([key.encode() for key in keys], *columns)
        timeouts = Timeouts(SimpleNamespace(settings=Settings()), self.now)
        terms = DefaultTimeout(2), self.now, lambda row: keys[row] not in self.gone, is_update
        self.call, self.gone = Call(self.record, timeouts, message, *terms), set()
        self._show(self.call.start(self.record.ordered(self.now)[0], self.now))

    def update(self, key):
        self.put(key, is_update=True)

    def cancel(self, key):
        self.gone.add(key)

    def hang(self, *names):
        """Make these coordinators leave pings unanswered, until they answer the put."""
        self.hung.update(names)

    def wait(self, seconds):
        until = self.now + float(seconds)
        while not self.call.is_answered and self.call.wake_at <= until:
            self.now = self.call.wake_at
            self._show(self.call.on_wake(self.heard, self.now))
        self.now = until

    def answer(self, name, *results):
        """Answer each key with `ok`, or the code of a failure."""
        rows = list(enumerate(results))
        codes = {at: Code[one.upper()] for at, one in rows if one != "ok"}
        failures = [Failure(at, code, 2, 0) for at, code in codes.items()]
        self._reply(name, PutDone([b"context"] * len(rows), failures))

    def refuse(self, name, code):
        self._reply(name, Refused(Code[code.upper()]))

    def crash(self, name):
        attempt = self.pending.pop(name)
        attempt.coordinator.connected = False
        self._show(self.call.on_failure(attempt, True, self.now))

    def _reply(self, name, reply):
        self.hung.discard(name)
        self._show(self.call.on_reply(self.pending.pop(name), reply, self.now))

    def _show(self, effects):
        for one in effects:
            if isinstance(one, Attempt):
                self.pending[one.coordinator], put = one, one.message
                text = f"client -> {one.coordinator}  put {b' '.join(put.keys).decode()}"
                self._say(text + " (again)" * put.options.again)
            elif isinstance(one, Ping):
                self.heard = [name for name in one.coordinators if name not in self.hung]
                heard = " ".join(self.heard) or "none"
                self._say(f"client pings {' '.join(one.coordinators)}, and hears {heard}")
            else:
                codes = codes_of(one.reply, len(self.keys))
                for row, key in enumerate(self.keys):
                    if row not in one.open_rows and key not in self.gone:
                        self._say(f"caller <- {key} {Code(codes.get(row, 0)).name.lower()}")
                        self.gone.add(key)

    def _say(self, text):
        self.lines.append(f"{self.now:.3f} s  {text}")
