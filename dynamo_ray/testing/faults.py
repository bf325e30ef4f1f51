"""Kills, splits and jumps of time, which wait for the members so that tests are repeatable."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import DynamoError
from dynamo_ray.process import runtime
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.testing.clock import Clock, use_members_time
from dynamo_ray.testing.loopback import Loopback, until

# A key has one owner in each zone. So for every key, the first side has two owners, and the second
# has one owner and a stand-in, which is enough for W=2.
ZONES = {"n1": "a", "n2": "b", "n3": "c", "n4": "c"}
STAND_INS = frozenset({"n5", "n6"})  # they join only on demand, and get no partitions
NODES = frozenset(ZONES) | STAND_INS
FIRST_SIDE = frozenset({"n1", "n2"})


class FaultyLoopback(Loopback):
    """Four nodes and a coordinator, in a network that can be split in two.

    `side` holds the nodes on the side of the coordinator, and thus of all clients. `names` holds
    those that have joined, whether they run or not.
    """

    def __init__(self, folder: Path, name: str, settings: Settings, clock: Clock) -> None:
        super().__init__(folder, len(ZONES), 1, settings, tuple(ZONES.values()))
        self.config = replace(self.config, name=name)
        self.side = NODES
        self.names = set(ZONES)
        self._clock = clock

    async def start_all(self) -> None:
        use_members_time()
        await super().start_all()
        self._clock.translate_deadlines(*self.coordinators.values())

    async def kill(self, name: str) -> None:
        await self._copied()
        await self.kill_node(name)
        await self._rewire()

    async def restart(self, name: str) -> None:
        if name in self.nodes:
            await self.kill(name)
        await self.start_node(name, first_start=False)
        await self._rewire()
        await self._repaired()

    async def add_stand_ins(self) -> None:
        for name in sorted(STAND_INS - self.names):
            await self.start_node(name)
            self.names.add(name)
        for server in self._servers().values():
            server.learn(self.view())
        await self._rewire()

    def _member(self, name: str) -> Member:
        return Member(name.encode() * 4, name, "c") if name in STAND_INS else super()._member(name)

    async def move_to(self, side: frozenset[str]) -> None:
        await self._copied()  # or the coordinator would carry a write to the other side
        self.side = side
        await self._rewire()
        await self._repaired()

    async def advance(self, seconds: float) -> None:
        await self._copied()
        self._clock.ahead_s += seconds
        self._tick()
        await self.settled()

    def _tick(self) -> None:
        """Tick all members now, because some of their parts notice a change only then."""
        for server in self._servers().values():
            server._run_tick(runtime.monotonic())

    def _reached_by(self, name: str) -> list[NodeServer]:
        side = NODES - self.side if name in NODES - self.side else self.side
        return [server for other, server in self.nodes.items() if other in side]

    async def _rewire(self) -> None:
        """Close the connections that cannot exist, and open the others without a backoff."""
        for name, server in self._servers().items():
            reached = {one.me: one.record for one in self._reached_by(name)}
            for node, peer in server.peers.items():
                if (record := reached.get(node)) is None:
                    peer.close()
                elif peer.closed:
                    peer.closed, peer.address = False, (record.host, record.port)
                    peer.start()
        await self.settled()
        self._tick()

    async def _copied(self) -> None:
        """Wait for the copies that the coordinator still sends after it has answered."""
        (coordinator,) = self.coordinators.values()
        with suppress(TimeoutError):  # other threads keep it busy, but earlier puts have ended
            await until(lambda: not coordinator.in_flight, self.config.settings.times.linger_s)

    async def _repaired(self) -> None:
        """Wait until all owners have the writes that they missed, if nothing is down or split."""
        if self.side != NODES or self.nodes.keys() != self.names:
            return
        await until(lambda: not self.hints())
        maps = [one for server in self.nodes.values() for one in server.node.replica.maps]
        keys = list({key for one in maps for key in one})

        def have_owners_agreed() -> bool:
            keys[:] = self.differing(keys)  # once is enough, because other threads may be writing
            return not keys

        # An owner without a stand-in gets no hint, and its anti-entropy may have come too early.
        if not have_owners_agreed():
            async with await self.connect(r=self.config.settings.n, timeout_s=30) as client:
                for key in keys:
                    with suppress(DynamoError):
                        await client.get(key)  # for its read repair
        await until(have_owners_agreed)
