"""A client's session whose only coordinator is a method of the test."""

from dynamo_ray.client.transport.session import Session
from dynamo_ray.wire.calls import Channel


class FakeCoordinator(Channel):
    has_given_up = False

    def __init__(self, session):
        self.ask = lambda *request: session.ask(*request)

    def remote_expiry(self, timeout_ms):
        return timeout_ms

    def node_peers(self):
        return []

    def close(self):
        pass


class FakeSession(Session):
    """A session that passes each attempt to `ask(message, timeout_s, on_answer)`."""

    def __init__(self, settings):
        super().__init__([], None, {"c1": FakeCoordinator(self)})
        self.settings = settings
