"""A pytest plug-in that connects other projects' tests to our server, without changing them.

These tests have fixed addresses and database numbers, and no password. A connection to a port at
which they expect a Redis goes to database 0 of our server. Any other address stands for a server
that is down, so it is replaced by a port that refuses connections. Nothing else is ever contacted.
"""

import functools
import os
import socket
from urllib.parse import urlsplit

import redis.asyncio.connection
import redis.connection

SERVER = urlsplit(os.environ["TEST_URL"])
REDIS_PORTS = {SERVER.port, 6379, 6360}  # cachelib uses 6360

# Bound, so that no other program can take the port, but not listening.
_refusing = socket.socket()
_refusing.bind((SERVER.hostname, 0))


def _redirect(connection_class):
    original = connection_class.__init__

    @functools.wraps(original)
    def init(self, *, port=6379, **options):
        port = SERVER.port if int(port) in REDIS_PORTS else _refusing.getsockname()[1]
        ours = {"host": SERVER.hostname, "port": port, "db": 0, "password": SERVER.password}
        original(self, **options | ours)

    connection_class.__init__ = init


_redirect(redis.connection.Connection)
_redirect(redis.asyncio.connection.Connection)
