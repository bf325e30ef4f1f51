"""Tells apart the clients whose requests arrive as Ray calls, and so have no connection."""

from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.wire.calls import RAY_CALL_BITS

MAX_CLIENTS = 10_000


class RayClient:
    client_name: ClientName | None = None


class RayClients:
    """The clients that have named themselves last. One that is in use repeats its name."""

    def __init__(self) -> None:
        self._clients: dict[int, RayClient] = {}

    def sender_of(self, call: int, names_itself: bool) -> RayClient | None:
        """Return the client that has made the call with this id, if it is known."""
        clients, number = self._clients, call >> RAY_CALL_BITS
        if names_itself:
            clients[number] = clients.pop(number, RayClient())
            if len(clients) > MAX_CLIENTS:
                del clients[next(iter(clients))]
        return clients.get(number)
