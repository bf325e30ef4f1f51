"""A scripted coordinator for a client's single requests."""

from collections.abc import Callable
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.messages import ClientClocks, PutDone
from dynamo_ray.core.settings import Settings
from dynamo_ray.wire.connections import Connection
from tests.client.scripted import clocks_for

SECRET = b"s" * 32
CONFIG = ClusterConfig(bytes(16), "alone", Settings(), (Member(b"n" * 8, "n1"),))
PUT_DONE = PutDone([b"context"])


class Coordinator:
    """A fake coordinator that replies with `answer(message)`, or not at all if that is None.

    Reads of clocks are answered by `answer_read`, and recorded in `reads`.
    """

    def __init__(self) -> None:
        self.asked: list[Any] = []
        self.reads: list[Any] = []
        self.expires_ms: list[int] = []
        self.connection: Any = None
        self.call = 0
        self.answer: Callable[[Any], Any] = lambda message: PUT_DONE
        self.answer_read: Callable[[Any], Any] = clocks_for

    def handle(self, connection: Connection, call: int, kind: int, fields: list[Any]) -> None:
        self.connection, self.call = connection, call
        message = from_fields(kind, fields[1:])
        if isinstance(message, ClientClocks):
            self.reads.append(message)
            reply = self.answer_read(message)
        else:
            self.expires_ms.append(fields[0])
            self.asked.append(message)
            reply = self.answer(message)
        if reply is not None:
            connection.reply(call, reply.KIND, to_fields(reply))
