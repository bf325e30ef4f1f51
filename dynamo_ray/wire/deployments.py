"""Keeps the members and clients of a cluster away from those of a copy of its data directory.

A copy has its original's ids, keys and remembered addresses, and may look the same in every file.
So a cluster also has a *deployment id*, which is in no file: the Ray cluster in which it runs keeps
it (actors/ray_state/deployment.py). Members that run without Ray, as in tests, have none.

The first member makes the id, which outlasts restarts of members, of Ray's head and of the cluster.
A client moves to another deployment only after LOYAL_S without a connection to its own. A
coordinator in a client never moves, because it would bring its view along; it is replaced.
"""

from collections.abc import Callable, Iterable

from dynamo_ray.process import runtime
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.handshake import Identity

# Long enough to reach another member after one has failed, and shorter than the start of a Ray.
LOYAL_S = 2.0


class ClientsDeployment:
    """The deployment that a client uses. It moves to another only once its own is gone.

    `connections` returns the client's open connections. `_until_s` is the monotonic time before
    which the client stays with `_id` even without a connection.
    """

    def __init__(self, connections: Callable[[], Iterable[Connection]]) -> None:
        self._connections = connections
        self._id, self._until_s = b"", 0.0

    def accepts(self, server: Identity) -> bool:
        if server.deployment_id in (b"", self._id):
            return True
        welcomes = (one.welcome for one in self._connections())
        used = {one.identity.deployment_id for one in welcomes if one}
        if self._id and (self._id in used or runtime.monotonic() < self._until_s):
            return False
        self._id, self._until_s = server.deployment_id, runtime.monotonic() + LOYAL_S
        return True

    def on_down(self) -> None:
        self._until_s = runtime.monotonic() + LOYAL_S
