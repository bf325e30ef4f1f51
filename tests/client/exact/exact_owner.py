"""A fake for the owners of exact keys, with one shared register per key and no consensus.

It lets clients and coordinators be tested on their own.
"""

import asyncio
from typing import Any

from dynamo_ray.core.coordination.exact_requests import OwnerRequest
from dynamo_ray.core.exact.content import TIME, Content, ExactOperation, apply, expired
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.exact import ExactDone, Operate
from dynamo_ray.core.messages.messages import Code, Failure
from dynamo_ray.process import runtime
from tests.support.loopback import Loopback


class Registers:
    """In-memory registers of exact keys that replace the consensus of their owners."""

    def __init__(self) -> None:
        self.asked: list[Operate] = []
        self.delay_s = 0.0  # delays the reply, not the operation
        self._held: dict[bytes, Content] = {}
        self._began: dict[bytes, float] = {}

    def operate(self, message: Operate) -> ExactDone:
        """Apply the operations of the request and return the reply that an owner would send."""
        self.asked.append(message)
        rows = []
        failures = []
        columns = message.kinds, message.values, message.conditions, message.ttls_ms, message.ids
        for row, (key, *fields) in enumerate(zip(message.keys, *columns, strict=True)):
            before = self._current(key)
            after, answer = apply(before, ExactOperation(*fields, again=message.again))
            if after.since != before.since:
                self._began[key] = runtime.monotonic()
            self._held[key] = after
            if answer.outcome is None:
                failures.append(Failure(row, Code.EXPIRED, 0, 0, "forgotten"))
            end = int(answer.outcome or 0), answer.version, answer.value, self._left_ms(key)
            rows.append((*end, TIME.unpack_from(after.forgotten)[0]))
        ends, versions, values, left_ms, clocks = zip(*rows, strict=True)
        return ExactDone(ends, versions, values, left_ms, max(clocks), tuple(failures))

    def _left_ms(self, key: bytes) -> int:
        content = self._held[key]
        if not content.ttl_ms:
            return 0
        age_ms = int(1000 * (runtime.monotonic() - self._began[key]))
        return max(1, content.ttl_ms - age_ms)

    def _current(self, key: bytes) -> Content:
        content = self._held.setdefault(key, Content())
        return expired(content) if content.ttl_ms and self._left_ms(key) == 1 else content


def install(cluster: Loopback) -> Registers:
    """Make all nodes of the cluster serve exact keys from one fake store, and return that store."""
    registers = Registers()
    without_quorum_reads(cluster)
    without_inline_writes(cluster)
    for server in cluster.nodes.values():
        vars(server)["on_message"] = _answering(registers, server.on_message)
    return registers


def without_inline_writes(cluster: Loopback) -> None:
    """Make the nodes pass all exact writes to `on_message`, which a test has replaced."""
    for server in cluster.nodes.values():
        if server.fast_path is not None:
            server.fast_path.lend_exact = lambda: None


def without_quorum_reads(cluster: Loopback) -> None:
    """Make the coordinators send gets of exact keys to a proposer, as if the owners differed."""
    for server in cluster.coordinators.values():
        requests = server.exact_requests
        vars(requests)["_start"] = lambda group, send=requests._send_to_next: send(
            OwnerRequest(group, group.rows)
        )
        if server._fast_path is not None:
            server._reset_fast_path()
            server._fast_path._is_draining = True


def _answering(registers: Registers, otherwise: Any) -> Any:
    def on_message(connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        if kind == Operate.KIND:
            done = registers.operate(from_fields(kind, fields[2:]))
            answer = connection.reply, call, done.KIND, to_fields(done)
            asyncio.get_running_loop().call_later(registers.delay_s, *answer)
        else:
            otherwise(connection, call, kind, fields)

    return on_message
