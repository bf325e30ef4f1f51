"""The system's clocks and sockets, whatever a test has put in their place."""

import _socket
import asyncio
import socket
import sys
from importlib.machinery import BuiltinImporter, ModuleSpec
from importlib.util import module_from_spec
from typing import Any

from dynamo_ray.process import green

# A second instance of the module `time`. No patch has changed it, and freezegun, which searches all
# modules for the usual functions, does not recognise these.
clocks: Any = module_from_spec(ModuleSpec("time", BuiltinImporter))  # type: ignore[arg-type]
BuiltinImporter.exec_module(clocks)

# pytest-socket and others replace the class `socket.socket`, or methods of it.
_METHODS = "connect", "getpeername", "getsockname", "recv", "recv_into", "send", "sendmsg"
_Socket = type(
    "Socket",
    (green.original(socket, "socket"),),
    {name: getattr(_socket.socket, name) for name in _METHODS},
)


def wall_s() -> float:
    """Return the true Unix time, also under time-machine, which replaces the C function."""
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    return float((hatch.time if hatch and hatch.is_travelling() else clocks).time())


async def connect(host: str, port: int) -> socket.socket:
    """Connect to an IPv4 address, like `runtime.connect`."""
    one: socket.socket = _Socket()
    try:
        one.setblocking(False)
        await asyncio.get_running_loop().sock_connect(one, (host, port))
        one.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
    except BaseException:
        one.close()
        raise
    return one
