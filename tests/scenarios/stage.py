"""A deterministic cluster of real state machines that runs the scripts in tests/scenarios.

Messages arrive in order, and every key has the owners n0, n1, … followed by the stand-ins. Log
records reach the disk immediately. A message to a node that is down fails. A muted node's answer is
lost together with its connection. Time passes only by `wait` and `tick`. Each command of a script
is a method of Stage.
"""

from collections import deque
from dataclasses import replace
from typing import Any, NamedTuple

from dynamo_ray.core.client.ids import IdGenerator
from dynamo_ray.core.coordination.coordinator import Coordinator, ToClient, ToNode
from dynamo_ray.core.coordination.exact_requests import ExactRequests
from dynamo_ray.core.coordination.late_copies import LateCopy
from dynamo_ray.core.coordination.requests import RoutingContext
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.membership.ring import Member, Ring, partition_of
from dynamo_ray.core.messages import exact
from dynamo_ray.core.messages.effects import (
    ExchangeViews,
    Persist,
    PersistVotes,
    SendReply,
    SendToPeer,
)
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Code,
    Fetch,
    Fetched,
    Merge,
    Mint,
    Minted,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.context import ContextKeys
from dynamo_ray.core.versions.digests import DIGEST_ABOVE, is_digest
from dynamo_ray.core.versions.duplicate_puts import without_marks
from dynamo_ray.core.versions.version import Kind, Version, clock_of, decode, values
from tests.core.histories import incarnation, placement

COORDINATOR = "co"
EXACT = exact.ClientExact | exact.Operate | exact.FetchExact


class Delivered(NamedTuple):
    """The reply address of a request from another node: the sender and its request."""

    node: bytes
    request: Any


class Call(NamedTuple):
    """The reply address of a coordinator's request, with the deadline that it was sent with."""

    sender: Coordinator | ExactRequests
    effect: ToNode
    expires_ms: int


class Actor:
    """A storage node in a scenario, with its state machine, disk and number of starts."""

    def __init__(self, node: bytes, settings: Settings, ring: Ring) -> None:
        self.node, self.settings, self.ring = node, settings, ring
        self.disk: dict[bytes, tuple[bytes, bytes]] = {}
        self.votes: list[dict[bytes, bytes]] = [{} for _ in range(ring.partitions)]
        self.refusal: Code | None = None
        self.runs = 0
        self.muted = False
        self.machine: Node | None = None
        self.begin()

    def begin(self) -> None:
        self.runs += 1
        placed = placement(self.ring, self.settings)
        held: list[dict[bytes, bytes]] = [{} for _ in range(self.ring.partitions)]
        for key, (state, _) in self.disk.items():
            held[partition_of(key, len(held))][key] = state
        replica = Replica(self.node, self.settings, held, placed.owned(self.node))
        replica.load_hints({key: hints for key, (_, hints) in self.disk.items() if hints})
        owner = ExactOwner(self.node, self.settings, placed, self.votes)
        for record in owner.begin(placed, is_new=self.runs == 1):
            owner.on_synced(record.position)
        self.machine = Node(replica, self.settings, placed, exact=owner)
        # The scenarios are not about anti-entropy.
        self.machine.background.rounds.next = lambda: None
        self.machine.exact_keys.repairer.on_tick = lambda *_: []
        self.machine.on_incarnation(incarnation(self.runs))

    def log(self, record: Persist) -> list[Any]:
        hints = record.hints or [b""] * len(record.keys)
        for key, state, owners in zip(record.keys, record.states, hints, strict=True):
            self.disk.pop(key, None)
            if state is not None:
                self.disk[key] = state, owners
        assert self.machine is not None
        return self.machine.on_appended(record.position) + self.machine.on_synced(record.position)


class Stage:
    """A scripted cluster: storage nodes, one coordinator, and the messages in flight."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.lines: list[str] = []
        self.steps: list[tuple[str, str, str]] = []
        self.queue: deque[tuple[str, str, Any, Any]] = deque()
        self.contexts: dict[str, bytes] = {}
        self.puts = 0
        self.sent: dict[bytes, ClientPut] = {}  # the puts that have read their contexts, by id
        self.dies_at = ""
        self.ids = IdGenerator(b"stage")
        # The messages that wait, by the hung node that gets them or the stalled one that sent them.
        self.hung: dict[str, list[tuple[str, str, Any, Any]]] = {}
        self.stalled: dict[str, list[tuple[str, str, Any, Any]]] = {}

    def run(self, command: str) -> list[str]:
        """Run one command of a script, and return its output lines."""
        verb, *words = command.split()
        named = dict(word.split("=", 1) for word in words if "=" in word)
        plain = [word for word in words if "=" not in word]
        self.lines = []
        output: list[str] | None = getattr(self, verb)(*plain, **named)
        self._play()
        return self.lines + (output or []) or ["ok"]

    # ---- commands

    def cluster(
        self,
        *features: str,
        nodes: str,
        n: str = "3",
        r: str = "2",
        w: str = "2",
        partitions: str = "1",
    ) -> None:
        """Begin a cluster. With the feature `digests`, every value counts as large."""
        settings = Settings(n=int(n), r=int(r), w=int(w), partitions=int(partitions))
        ids = {f"n{i}": f"n{i}".encode().ljust(8, b".") for i in range(int(nodes))}
        members = tuple(Member(node, name) for name, node in ids.items())
        slots = tuple(ids.values())[: int(n)] * settings.partitions
        self.ring = ring = Ring(settings.partitions, int(n), members, slots)
        self.actors = {name: Actor(node, settings, ring) for name, node in ids.items()}
        self.routing = RoutingContext(
            ring,
            settings,
            ContextKeys(b"cluster", [b"secret"]),
            digest_above=1 if "digests" in features else DIGEST_ABOVE,
        )
        self._begin_coordinator()

    def crash(self, name: str) -> None:
        if name == COORDINATOR:
            self._begin_coordinator()
        else:
            self.actors[name].machine = None

    def restart(self, name: str) -> None:
        self.now_s += 0.1  # so that earlier versions are too old for a delayed read repair
        self.actors[name].begin()

    def suspect(self, *names: str) -> None:
        """Make the coordinator suspect exactly these nodes."""
        suspected = frozenset(self.actors[name].node for name in names)
        new = suspected - self.coordinator.routing.suspected
        for machine in self.coordinator, self.exact:
            self._take(machine.on_suspected(suspected, new, self.now_s, self._ms()))

    def mute(self, name: str) -> None:
        self.actors[name].muted = True

    def unmute(self, name: str) -> None:
        self.actors[name].muted = False

    def hang(self, name: str) -> None:
        """Make a node read no message until `wake`."""
        self.hung[name] = []

    def stall(self, name: str) -> None:
        """Make a node serve requests and pings, but send nothing else until `wake`."""
        self.stalled[name] = []

    def wake(self, name: str) -> None:
        self.queue += self.hung.pop(name, []) + self.stalled.pop(name, [])

    def refuse(self, name: str, code: str) -> None:
        """Make a node refuse the coordinator's next request."""
        self.actors[name].refusal = Code[code.upper()]

    def fill(self, name: str) -> None:
        """Make a node's memory full."""
        machine = self.actors[name].machine
        assert machine is not None
        machine.admission.memory.on_sample(100, 0, 100)

    def move(self, source: str, target: str, *words: str, key: str = "") -> None:
        """Give a slot of the key's partition to `target`, without data. Only the nodes hear of it.

        With the word `removed`, the source also leaves the cluster.
        """
        ring, old = self.ring, self.actors[source].node
        partition, slots = partition_of(key.encode(), ring.partitions), list(ring.slots)
        slots[slots.index(old, partition * ring.copies)] = self.actors[target].node
        members = tuple(one for one in ring.members if one.node != old or "removed" not in words)
        self.ring = Ring(ring.partitions, ring.copies, members, tuple(slots))
        for actor in self.actors.values():
            actor.ring = self.ring
            if actor.machine is not None:
                actor.machine.on_placement(placement(self.ring, actor.settings))

    def gossip(self) -> None:
        """Tell the coordinator the present ring."""
        self.routing = replace(self.routing, ring=self.ring)
        for machine in self.coordinator, self.exact:
            self._take(machine.on_ring(self.ring, self.now_s, self._ms()))

    def linger(self, keys: str, suspected: str) -> None:
        """Hand a new coordinator the answered puts of these keys, as the fast path does."""
        self._begin_coordinator()
        copies = []
        for key in keys.encode().split(b","):
            held = {one.node: one.disk[key][0] for one in self.actors.values() if key in one.disk}
            (state,) = set(held.values())
            copies.append(LateCopy(frozenset(held), key, 0, state, self.now_s + 1))
        down = {self.actors[suspected].node}
        self._take(self.coordinator.on_late_copies(copies, down, self.now_s, self._ms()))

    def exact_add(self, key: str, amount: str) -> None:
        ids = self.ids.begin(self._ms(), 1)
        columns = [key.encode()], [exact.Kind.ADD], [amount.encode()], [None], [0], ids
        self._ask(exact.ClientExact(*columns), key)

    def exact_get(self, key: str) -> None:
        self._ask(
            exact.ClientExact([key.encode()], [exact.Kind.GET], [None], [None], [0], [b""]), key
        )

    def put(self, key: str, *words: str, **named: str) -> None:
        """Put one value under a key, or under several with commas between them.

        Without `context`, the client reads one first, unless it repeats the put with that `id`.
        """
        value = words[0].encode() if words and words[0] != "strict" else None
        self.puts += 1
        put_id = named.get("id", str(self.puts)).encode().ljust(16, b".")
        context = {**self.contexts, "concurrent": b""}[named.get("context", "concurrent")]
        self.dies_at = named.get("dies", "")
        keys, keep = key.encode().split(b","), named.get("keep", key)
        columns = keys, *([one] * len(keys) for one in (value, context, put_id, 0))
        options = RequestOptions(int(named.get("w", 0)), "strict" in words)
        message = ClientPut(*columns, options)
        if "context" in named or put_id in self.sent:
            self._ask(self.sent.get(put_id, message), keep)
        else:
            self._ask(ClientClocks(keys, options), (message, keep))

    def delete(self, key: str, **named: str) -> None:
        self.put(key, **named)

    def get(self, key: str, *words: str, **named: str) -> None:
        options = RequestOptions(int(named.get("r", 0)), "strict" in words)
        message = ClientGet([key.encode()], options)
        self._ask(message, named.get("keep", key))

    def wait(self, seconds: str) -> None:
        """Advance the time without a tick, and fire each of the coordinator's timers when due."""
        until = self.now_s + float(seconds)
        while True:
            timers = {one: one.wakes_at() for one in (self.coordinator, self.exact)}
            due = {one: at for one, at in timers.items() if at is not None and at <= until}
            if not due:
                break
            machine = min(due, key=due.__getitem__)
            self.now_s = max(self.now_s, due[machine])
            self._take(machine.on_wake(self.now_s, self._ms(), self._silence_s))
            self._play()
        self.now_s = until

    def tick(self, seconds: str = "0.1") -> None:
        """Advance the time, and tick the coordinator and all running nodes."""
        self.now_s += float(seconds)
        for machine in self.coordinator, self.exact:
            machine.hedging.find_overdue(self.now_s)
            self._take(machine.on_tick(self.now_s, self._ms()))
        self._play()
        down = frozenset(a.node for a in self.actors.values() if a.machine is None)
        for name, actor in self.actors.items():
            if actor.machine is not None and name not in self.hung:
                # A server exchanges views when it reconnects. Here, all views are always equal.
                for node in actor.machine.background.contact.interrupted - down:
                    actor.machine.background.contact.on_exchanged(node)
                self._node_out(name, actor.machine.on_tick(self._ms(), self._ms(), down))
            self._play()

    def hints(self) -> list[str]:
        rows = [
            f"{name} keeps {key.decode()} for {' '.join(self._names(owners))}"
            for name, actor in self.actors.items()
            for key, (_, owners) in sorted(actor.disk.items())
            if owners
        ]
        return rows or ["nobody keeps anything for anybody"]

    def state(self, key: str) -> list[str]:
        rows = []
        for name, actor in self.actors.items():
            held = actor.disk.get(key.encode(), (None, b""))[0]
            down = " (down)" if actor.machine is None else ""
            if held is not None:
                rows.append(f"{name}  {self._state(held)}{down}")
        return rows or ["nobody holds it"]

    def ladder(self) -> list[str]:
        """Return the lines of a sequence diagram of the last exchange of messages."""
        columns = ["client", COORDINATOR, *self.actors]
        width = 8
        rows = ["".join(f"{name:<{width}}" for name in columns).rstrip()]
        for source, target, label in self.steps:
            i, j = columns.index(source), columns.index(target)
            cells = [
                ("-" if min(i, j) <= c < max(i, j) else " ") * (width - 1)
                for c in range(len(columns))
            ]
            line = "".join("|" + cell for cell in cells)
            at = j * width
            head = ">" if i < j else "<"
            line = (
                line[: at - 1] + head + line[at:]
                if i < j
                else line[: at + 1] + head + line[at + 2 :]
            )
            rows.append(f"{line.rstrip()}  {label}")
        return rows

    # ---- messages

    def _begin_coordinator(self) -> None:
        self.coordinator, self.exact = Coordinator(self.routing), ExactRequests(self.routing)
        for machine in self.coordinator, self.exact:
            for actor in self.actors.values():  # all have answered a ping
                machine.hedging.on_heard(actor.node, self.now_s, 0.0, b"")

    def _machine_for(self, request: Any) -> Coordinator | ExactRequests:
        return self.exact if isinstance(request, EXACT) else self.coordinator

    def _silence_s(self, node: bytes) -> float:
        return self.now_s if self._names(node)[0] in self.hung else 0.0

    def _ask(self, message: Any, keep: Any) -> None:
        self.steps = []
        self._send(message, keep)

    def _send(self, message: Any, keep: Any) -> None:
        what = "clock of" if isinstance(message, ClientClocks) else "get"
        what += f" {message.keys[0].decode()}"
        if isinstance(message, ClientPut):
            value = message.values[0]
            name = message.keys[0].decode()
            what = f"delete {name}" if value is None else f"put {name}={value.decode()}"
        self.steps.append(("client", COORDINATOR, what))
        to = message, keep
        machine = self._machine_for(message)
        self._take(machine.on_request(to, message, self.now_s + 1, self.now_s, self._ms()))

    def _play(self) -> None:
        while self.queue:
            source, target, to, message = self.queue.popleft()
            self._deliver(source, target, to, message)

    def _deliver(self, source: str, target: str, to: Any, message: Any) -> None:
        if source == "client" and self.dies_at == "ClientPut":
            self.lines.append("client <- connection lost")
            self.dies_at = ""
            return self.crash(COORDINATOR)
        if source == "client":
            return self._send(message, to)
        if isinstance(message, ExchangeViews):
            return self._exchange_views(target)
        if target in self.hung:
            self._say(source, target, message, " (hangs)")
            return self.hung[target].append((source, target, to, message))
        if source in self.stalled:
            return self.stalled[source].append((source, target, to, message))
        if target == COORDINATOR:
            return self._to_coordinator(source, to, message)
        actor = self.actors[target]
        if isinstance(to, Delivered):
            self._say(source, target, message)
            if actor.machine is not None:
                return self._node_out(target, actor.machine.on_peer(to.node, to.request, message))
            return None
        if actor.machine is None:
            self._say(source, target, message, " (down)")
            if source == COORDINATOR:
                out = to.sender.on_failure(to.effect.call, False, self.now_s, self._ms())
                return self._take(out)
            sender = self.actors[source].machine
            return (
                self._node_out(source, sender.on_peer(actor.node, message, None))
                if sender
                else None
            )
        self._say(source, target, message)
        expires_ms, epoch = self._ms() + 1_000, None
        if isinstance(to, Call):
            expires_ms, epoch = to.expires_ms, to.effect.epoch
            code, actor.refusal = actor.refusal, None
            if code is not None:
                return self.queue.append((target, source, to, Refused(code, "")))
        request = source, to
        out = actor.machine.on_request(request, message, expires_ms, self._ms(), self._ms(), epoch)
        return self._node_out(target, out)

    def _exchange_views(self, name: str) -> None:
        self.lines.append(f"{COORDINATOR} and {name} exchange views")
        self.gossip()
        for machine in self.coordinator, self.exact:
            self._take(machine.on_exchanged(self.actors[name].node, self.now_s, self._ms()))

    def _to_coordinator(self, source: str, to: Call, message: Any) -> None:
        if to.sender not in (self.coordinator, self.exact):
            return self._say(source, COORDINATOR, message, " (lost)")
        if self.dies_at and type(message).__name__ == self.dies_at:
            self._say(source, COORDINATOR, message, " (the coordinator dies)")
            self.lines.append("client <- connection lost")
            self.dies_at = ""
            return self.crash(COORDINATOR)
        if self.actors[source].muted:
            self._say(source, COORDINATOR, message, " (lost)")
            out = to.sender.on_failure(to.effect.call, True, self.now_s, self._ms())
            return self._take(out)
        self._say(source, COORDINATOR, message)
        return self._take(to.sender.on_reply(to.effect.call, message, self.now_s, self._ms()))

    def _take(self, out: list[Any]) -> None:
        for effect in out:
            if isinstance(effect, ToNode):
                (target,) = self._names(effect.node)
                expires_ms = self._ms() + int(effect.timeout_s * 1000)
                call = Call(self._machine_for(effect.message), effect, expires_ms)
                self.queue.append((COORDINATOR, target, call, effect.message))
            elif isinstance(effect, ExchangeViews):
                self.queue.append((COORDINATOR, self._names(effect.node)[0], None, effect))
            elif isinstance(effect, ToClient):
                self._to_client(*effect.to, effect.message)

    def _node_out(self, name: str, out: list[Any]) -> None:
        pending = deque(out)
        while pending:
            effect = pending.popleft()
            if isinstance(effect, Persist):
                pending.extend(self.actors[name].log(effect))
            elif isinstance(effect, PersistVotes):
                pending.extend(self.actors[name].machine.on_votes_synced(effect.position))
            elif isinstance(effect, SendReply):
                source, to = effect.to
                end = Delivered(to.node, to.message) if isinstance(to, SendToPeer) else to
                self.queue.append((name, source, end, effect.message))
            elif isinstance(effect, SendToPeer):
                (target,) = self._names(effect.node)
                self.queue.append((name, target, effect, effect.message))

    def _to_client(self, request: Any, keep: Any, reply: Any) -> None:
        key = request.keys[0]
        if isinstance(reply, Refused) or reply.failures:
            why = reply if isinstance(reply, Refused) else reply.failures[0]
            numbers = "" if isinstance(why, Refused) else f", {why.received} of {why.required}"
            text = f"{Code(why.code).name.lower()}{numbers}"
        elif isinstance(request, ClientClocks):
            return self._on_read(*keep, reply)
        elif isinstance(reply, PutDone):
            self.contexts[keep] = reply.contexts[0] or b""
            text = "ok"
        elif isinstance(reply, exact.ExactDone):
            text = (reply.values[0] or b"not found").decode()
        else:
            held = reply.states[0]
            clock = clock_of(held) if held else self.routing.contexts.token(key, b"")[18:]
            self.contexts[keep] = reply.macs[0] + clock if held else b""
            found = [value.decode() for value in values(decode(held))] if held else []
            text = " and ".join(found) or "not found"
            text += " (degraded)" if reply.degraded else ""
        self.lines.append(f"client <- {text}")
        self.steps.append((COORDINATOR, "client", text))

    def _on_read(self, put: ClientPut, keep: str, read: Any) -> None:
        text = "a context" + " and a ticket" * all(read.states) + " (degraded)" * any(read.flags)
        self.lines.append(f"client <- {text}")
        self.steps.append((COORDINATOR, "client", text))
        ids = [put.put_ids[0] + (ticket or b"") for ticket in read.states]
        self.sent[put.put_ids[0]] = replace(put, contexts=read.macs, put_ids=ids)
        self.queue.append(("client", COORDINATOR, keep, self.sent[put.put_ids[0]]))

    # ---- formatting

    def _ms(self) -> int:
        return 1_000 + int(self.now_s * 1000)

    def _names(self, nodes: bytes) -> list[str]:
        return [nodes[i : i + 8].rstrip(b".").decode() for i in range(0, len(nodes), 8)]

    def _say(self, source: str, target: str, message: Any, end: str = "") -> None:
        text = self._message(message) + end
        self.lines.append(f"{source} -> {target}  {text}")
        self.steps.append((source, target, text))

    def _message(self, message: Any) -> str:
        name = type(message).__name__
        has_keys = isinstance(message, Mint | Merge | Fetch | EXACT)
        keys = b",".join(message.keys).decode() if has_keys else ""
        if isinstance(message, Mint):
            value = message.values[0]
            text = f"{name} {keys}"
            text += "" if value is None else f"={value.decode()}"
        elif isinstance(message, Merge):
            text = f"{name} {keys} {' '.join(map(self._state, message.states))}"
            text += " needed" if message.is_needed else ""
        elif isinstance(message, Fetch) and message.only_clocks:
            return f"{name} the clock of {keys}"
        elif isinstance(message, Fetch):
            return f"{name} {keys}" + (" as a digest" if message.digest_above == 1 else "")
        elif isinstance(message, EXACT):
            return f"{name} {keys}" + (" again" if getattr(message, "again", False) else "")
        elif isinstance(message, Fetched) and message.ticket:
            clocks = (self._clock(x) if x else "nothing" for x in message.states)
            return f"{name} {' '.join(clocks)}, ticket {int.from_bytes(message.ticket[-6:])}"
        elif isinstance(message, Minted | Fetched):
            return " ".join([name, *(self._state(x) if x else "nothing" for x in message.states)])
        elif isinstance(message, Refused):
            return f"{name} {Code(message.code).name.lower()}"
        else:
            return name
        return text + (f" for {self._names(message.hint_for)[0]}" if message.hint_for else "")

    def _state(self, held: bytes) -> str:
        if is_digest(held):
            return "a digest"
        return "{" + ", ".join(self._version(one) for one in decode(held).versions) + "}"

    def _clock(self, clock: bytes) -> str:
        seen = without_marks(decode(clock).clock)
        return "[" + ", ".join(map(self._dot, sorted([*seen.vector.items(), *seen.beyond]))) + "]"

    def _version(self, one: Version) -> str:
        payload = "deleted" if one.kind == Kind.TOMBSTONE else one.payload.decode()
        return f"{self._dot(one.dot)} {payload}"

    def _dot(self, dot: tuple[bytes, int]) -> str:
        writer, counter = dot
        (name,) = self._names(writer[:8])
        return f"{name}#{int.from_bytes(writer[8:14])}.{int.from_bytes(writer[-8:])}:{counter}"
