"""Asks any member through a coordinator (server/coordinator/relay.py)."""

import asyncio
from collections.abc import Sequence
from typing import Any

from dynamo_ray.client.transport.channels import Channel
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.messages.kinds import RELAY
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.process import runtime

Reply = tuple[int, list[Any]]
RETURN_S = 0.5  # for the way to the coordinator and back
TRIES = 3  # coordinators that may fail to answer
CONNECT_S, POLL_S = 0.3, 0.02


async def relay(
    session: Session, name: str, kind: int, fields: Sequence[Any], timeout_s: float
) -> Reply | None:
    """Return the reply of the member `name`, or UNANSWERED if a coordinator got none from it.

    Returns a refusal if no coordinator did better, and None if none has answered.
    """
    request, refusal = (name, int(1000 * timeout_s), kind, *fields), None
    asked: list[Channel] = []
    failures = waits = 0
    while failures < TRIES:
        channel = next((one for one in session.connected_members() if one not in asked), None)
        if channel is None:
            most_s = CONNECT_S if refusal is None else 0.0
            if session.redialling.is_active and not session.is_connected:
                # The refusal came from a node, which cannot relay, so wait for a coordinator.
                most_s, refusal = max(CONNECT_S, timeout_s), None
            if waits >= most_s / POLL_S:
                break
            await runtime.sleep(POLL_S)  # another coordinator may be about to connect
            waits += 1
            continue
        asked.append(channel)
        reply = await _ask(channel, request, timeout_s + RETURN_S)
        if reply is None:
            session.channels.coordinators.on_failed(channel, session.channels.now())
            failures += 1
            if session.redialling.is_active:  # its next connection may have another coordinator
                asked.remove(channel)
        elif reply[0] != Refused.KIND:
            return reply
        refusal = reply or refusal
    return refusal


async def _ask(channel: Channel, request: Sequence[Any], timeout_s: float) -> Reply | None:
    ended: asyncio.Future[Reply | None] = asyncio.get_running_loop().create_future()

    def end(reply: Reply | None) -> None:
        if not ended.done():
            ended.set_result(reply)

    timeout_s += 2 * (getattr(channel, "round_trip_s", None) or 0.0)
    channel.call(RELAY, request, lambda *reply: end(reply), lambda _: end(None), timeout_s)
    return await ended
