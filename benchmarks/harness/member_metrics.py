"""Reads the metrics of a running member."""

import json
from typing import Any

from dynamo_ray.cluster.connecting import credentials_of, parse_address
from dynamo_ray.core.messages.kinds import STATUS
from dynamo_ray.wire.handshake_protocol import connect

ANSWER_S = 10.0


async def metrics_of(address: str, token: str) -> dict[str, Any]:
    """Return the metrics of the member at `address`, by name."""
    connection = await connect(*parse_address(address), credentials_of(token))
    try:
        _, fields = await connection.request(STATUS, (), ANSWER_S)
    finally:
        connection.close()
    return dict(json.loads(fields[0])["metrics"])
