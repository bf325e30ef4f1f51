"""The choice of the ports on which a member listens."""

from collections.abc import Sequence
from contextlib import suppress

from dynamo_ray.process import runtime
from dynamo_ray.process.service_port import listening_host
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.wire.errors import PortInUseError
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.listener import Listener

RETRY_S = 0.5


async def listen(
    server: MemberServer, host: str, previous: int, allowed: Sequence[int], identity: Identity
) -> tuple[str, int]:
    """Listen on a free port of `allowed`, or on any if that is empty; return the host and port.

    The member's `previous` port is the first choice. Raises OSError if no port is free.
    """
    # The ports of other members come last, because those may be about to restart.
    taken = {one.port for one in server.view.records.values() if one.host == host}
    ports = sorted(allowed, key=lambda port: (port != previous, port in taken))
    for port in ports or [previous]:
        with suppress(PortInUseError):
            return await server.open(host, port, identity)
    if not allowed:
        return await server.open(host, 0, identity)
    raise OSError(
        f"every port of the range {allowed[0]}-{allowed[-1]} is in use on {host}, and each member"
        " needs one; free a port, or start the cluster with a wider range (--ports)"
    )


async def take_service_port(listener: Listener, port: int) -> None:
    """Listen on the pod's fixed port too, as soon as no other coordinator of the pod does."""
    while True:
        with suppress(OSError):
            return await listener.open_also(listening_host(listener.host), port)
        await runtime.sleep(RETRY_S)
