"""The cluster that an application's test holds."""

from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self
from unittest.mock import patch

import uvloop

from dynamo_ray.cluster.connecting import redirect_open_clients
from dynamo_ray.cluster.finding import redirection
from dynamo_ray.core.settings import settings_from
from dynamo_ray.errors import BadRequestError, ClosedError, ClusterExistsError, shown
from dynamo_ray.testing.clock import Clock
from dynamo_ray.testing.faults import FIRST_SIDE, NODES, STAND_INS, FaultyLoopback
from dynamo_ray.testing.isolation import NAME, is_in_unittest, isolate_run, isolate_until
from dynamo_ray.testing.loopback import Threaded
from dynamo_ray.testing.machine import own_machine
from dynamo_ray.wire.keys import read_only_token

PARTITIONS = 8  # few, so that starts and repairs are quick
FOLDER = Path("/dynamo_ray-testing")  # exists only in memory
MAX_ADVANCE_S = 10**9


class InProcessCluster:
    """An empty cluster that runs in a thread of this process during a `with` block.

    `connect` and `connect_async` find it under any name, and find no other cluster. Every key has
    three owners: n1, n2, and either n3 or n4. The arguments are those of `dynamo_ray.start`.

    The methods block until the cluster has adjusted, and may also be called in an event loop.
    """

    def __init__(
        self,
        *,
        r: int = 2,
        w: int = 2,
        limits: Mapping[str, Any] | None = None,
        times: Mapping[str, Any] | None = None,
    ) -> None:
        self._settings = settings_from(
            {"r": r, "w": w, "partitions": PARTITIONS, "limits": limits or {}, "times": times or {}}
        )
        self._running: FaultyLoopback | None = None

    def __enter__(self) -> Self:
        if (test := redirection.current) and test.is_own and test.has_cluster:
            raise ClusterExistsError(
                "an in-process cluster is already running, and a process can have only one; use"
                " that one, or override the fixture dynamo_ray_cluster"
            )
        if is_in_unittest():  # `unittest.main()` may have begun after the import of this class
            isolate_run()
        clock = Clock()
        with ExitStack() as stack:
            enter = stack.enter_context
            self._test = test = isolate_until(stack)
            enter(clock.installed())
            enter(own_machine())
            members = FaultyLoopback(FOLDER, NAME, self._settings, clock)
            # The members' usual loop reads the system's clocks in C, where they cannot be moved.
            self._thread = enter(Threaded(members, uvloop.new_event_loop))
            enter(patch.object(self, "_running", members))
            stack.callback(redirect_open_clients)
            test.publish(self.address, self.token)
            stack.callback(test.withdraw)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        if self._test.is_own:  # a forked child also gets here, if it calls sys.exit
            self._stack.close()

    @property
    def address(self) -> str:
        """The "host:port" for `connect(address=...)`."""
        host, port = self._members().addresses[0]
        return f"{host}:{port}"

    @property
    def token(self) -> str:
        """The client token."""
        return self._members().token

    @property
    def read_only_token(self) -> str:
        """The token with which every write raises ReadOnlyTokenError."""
        return read_only_token(self.token)

    def kill(self, node: str) -> None:
        """Kill a node as SIGKILL would. It stays down until `restart`."""
        members = self._own_members()
        if _checked(node, members.names) in members.nodes:
            self._thread.run(members.kill(node))

    def restart(self, node: str) -> None:
        """Start a node from its log, after killing it if it is running."""
        members = self._own_members()
        self._thread.run(members.restart(_checked(node, members.names)))

    def split(self, *, owners: bool = True) -> None:
        """Cut n1 and n2 off from the other nodes, and put all clients on the side of n1 and n2.

        With `owners=False`, the clients' side has n5 and n6 instead. These nodes own no key; they
        join the cluster for this, and stay in it.
        """
        members = self._own_members()
        if not owners:
            self._thread.run(members.add_stand_ins())
        self._thread.run(members.move_to(FIRST_SIDE if owners else STAND_INS))

    def switch_side(self) -> None:
        """Move all clients to the other side of the split."""
        members = self._own_members()
        if members.side == NODES:
            raise BadRequestError("the network is not split; call split() first")
        self._thread.run(members.move_to(NODES - members.side))

    def heal(self) -> None:
        """End the split, and wait until the owners have the writes of both sides."""
        members = self._own_members()
        self._thread.run(members.move_to(NODES))

    def advance(self, seconds: float) -> None:
        """Move the store's time forward, so that lifetimes and leases end."""
        members = self._own_members()
        if not isinstance(seconds, int | float) or not 0 <= seconds <= MAX_ADVANCE_S:
            raise BadRequestError(
                f"cannot advance the time by {shown(seconds)}; give a number of seconds from 0 to"
                f" {MAX_ADVANCE_S:,}"
            )
        self._thread.run(members.advance(seconds))

    def _members(self) -> FaultyLoopback:
        if self._running is None:
            raise ClosedError("the in-process cluster is not running; use it in a `with` block")
        return self._running

    def _own_members(self) -> FaultyLoopback:
        members = self._members()
        if not self._test.is_own:
            raise BadRequestError(
                "a forked process cannot control the in-process cluster; call this method in the"
                " test's own process"
            )
        return members


def _checked(node: str, names: set[str]) -> str:
    if not isinstance(node, str) or node not in names:
        raise BadRequestError(
            f"the cluster has no node {shown(node)}; use one of {', '.join(sorted(names))}"
        )
    return node
