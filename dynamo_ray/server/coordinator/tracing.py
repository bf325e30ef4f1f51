"""Serves traced requests, whose replies include a list of the steps that the coordinator took.

Traced requests always run in Python, not in C. The reply is delayed until the trace is complete,
but for at most HOLD_S seconds and never past the client's deadline.
"""

import asyncio
import json
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any

from dynamo_ray.core.coordination.steps import HOLD_S, TraceRecorder
from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.exact import ClientExact
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    ClientTraced,
    Code,
    Refused,
    Traced,
)
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.client_metrics import ClientMetrics
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.wire.options import ignore

KINDS = frozenset({ClientPut.KIND, ClientGet.KIND, ClientClocks.KIND, ClientExact.KIND})


def ask_traced(
    server: MemberServer,
    metrics: ClientMetrics,
    start: Callable[..., None],
    traced: ClientTraced,
    expires: float,
    answer: Callable[[Any], None],
    client: Hashable,
) -> None:
    try:
        if traced.kind not in KINDS:
            raise BadMessageError(
                f"only gets and puts can be traced, not message kind {traced.kind}"
            )
        message = from_fields(traced.kind, traced.fields)
    except (BadMessageError, TypeError) as error:
        answer(Refused(Code.BAD_REQUEST, str(error)))
        return
    now = runtime.monotonic()
    steps = TraceRecorder(now)
    count = metrics.instrument(message, now, ignore, client)
    to = _DelayedReply(server, steps, expires, count, answer)
    start(message, expires, to, client, steps)


@dataclass(eq=False, repr=False)
class _DelayedReply:
    _server: MemberServer
    _steps: TraceRecorder
    _expires: float
    _count: Callable[[Any], None]
    _answer: Callable[[Any], None]
    _reply: Any = None
    _timer: asyncio.TimerHandle | None = None

    def __call__(self, message: Any) -> None:
        if not isinstance(message, TraceRecorder):
            self._reply = message
            self._count(message)
            hold_s = min(HOLD_S, self._expires - runtime.monotonic())
            if not self._steps.is_over and hold_s > 0:
                self._timer = asyncio.get_running_loop().call_later(hold_s, self._send_trace)
                return
        self._send_trace()

    def _send_trace(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        reply, self._reply = self._reply, None
        if reply is not None:
            steps = self._steps.to_dict(self._name_of, runtime.monotonic())
            self._answer(Traced(reply.KIND, to_fields(reply), json.dumps(steps)))

    def _name_of(self, node: bytes) -> str:
        record = self._server.view.nodes().get(node)
        return node.hex() if record is None else record.name
