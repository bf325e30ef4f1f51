"""Hands a connected socket to the running event loop."""

import asyncio
import socket


async def open_transport(protocol: asyncio.Protocol, connected: socket.socket) -> asyncio.Transport:
    """Return a transport for the socket, which the caller must not use afterwards."""
    loop = asyncio.get_running_loop()
    try:
        transport, _ = await loop.create_connection(lambda: protocol, sock=connected)
        return transport
    finally:
        # If the connection fails at once, uvloop closes the descriptor but leaves its number in the
        # socket object. Freeing that object would close whatever file has the number by then.
        if any(base.__module__ == "uvloop" for base in type(loop).__mro__):
            connected.detach()
