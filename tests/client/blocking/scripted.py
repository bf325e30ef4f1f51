"""A blocking client with a scripted coordinator."""

import asyncio
import json
import math
import random
import threading
import time
from contextlib import contextmanager

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.blocking.client import Client
from dynamo_ray.client.transport import single_requests
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.exact import ExactDone
from dynamo_ray.core.messages.messages import PutDone
from dynamo_ray.process import runtime
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.keys import client_credentials, client_token
from dynamo_ray.wire.listener import ListenerConfig, serve
from dynamo_ray.wire.options import Options
from dynamo_ray.wire.peers import Hooks, Peer
from tests.client.transport.scripted import CONFIG, PUT_DONE, SECRET, Coordinator


class Setup:
    """A blocking client of a fake coordinator, which runs in a thread of its own."""

    def __init__(self, ping_s, encrypt=""):
        self.began = runtime.monotonic()
        self.coordinator = Coordinator()
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()
        door = ListenerConfig(Identity(CONFIG.cluster_id, b"c" * 8, bytes(14)), [SECRET])
        handle, options = self.coordinator.handle, Options(encrypt=encrypt)
        self.listener = self.run(serve("127.0.0.1", 0, handle, config=door, options=options))
        self._options = Options(interval_s=ping_s, missed_pings=1000)
        self.client = Client(self._open)
        self.inner = self.client._process_client()
        self.requests = self.inner.direct.requests

    async def _open(self):
        peer = Peer(
            ("127.0.0.1", self.listener.port),
            client_credentials(client_token(SECRET)),
            rng=random.Random(),
            hooks=Hooks(on_down=lambda reason: session._on_down(reason)),
            options=self._options,
        )
        session = Session([], None, {"c1": peer}, opens=lambda record: peer)
        session._learn_config(json.dumps(CONFIG.to_dict()))
        assert await peer.wait_connected(5)
        return AsyncClient(session)

    def run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(20)

    def reply(self, message=PUT_DONE):
        one = self.coordinator
        self.loop.call_soon_threadsafe(
            one.connection.reply, one.call, message.KIND, to_fields(message)
        )

    def borrow(self):
        """Make requests until the client has the connection, and forget them."""
        self.coordinator.answer = lambda message: PUT_DONE
        wait(lambda: self.client.put("before", b"") and self.has_socket)
        self.coordinator.asked.clear()

    @property
    def has_socket(self):
        return self.requests.sender is not None and self.requests.sender.has_socket

    def close(self):
        self.client.close(0)
        self.run(self.listener.close())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(5)
        self.loop.close()


@pytest.fixture
def setup(request):
    made = Setup(ping_s=getattr(request, "param", 1000))
    made.borrow()
    yield made
    made.close()


def wait(condition):
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


def make_callers_patient(monkeypatch):
    """Keep the event loop from taking over requests because they are late."""
    requests = single_requests.SingleRequests

    def set_timeouts(self, sender, *args, usual=requests._set_timeouts):
        usual(self, sender, *args)
        sender.late_s = math.inf

    monkeypatch.setattr(requests, "_set_timeouts", set_timeouts)
    monkeypatch.setattr(requests, "on_wake", lambda self, now: None)


def answer_with_key(message):
    return PutDone([message.keys[0]])


@contextmanager
def blocked_loop(setup):
    is_blocked, may_run, has_run = threading.Event(), threading.Event(), threading.Event()
    setup.inner.background.soon(lambda: (is_blocked.set(), may_run.wait(20), has_run.set()))
    assert is_blocked.wait(20)
    for connection in setup.requests._channels:
        connection.interceptor.late_s = math.inf  # or a slow machine would need the loop
    try:
        yield
        assert not has_run.is_set(), "the call waited for the event loop"
    finally:
        may_run.set()


WRITTEN = ExactDone([0], [7], [b"12"], [0])
