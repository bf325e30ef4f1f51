"""Reads the version numbers of deleted linearizable keys. Normal reads do not return them."""

from collections.abc import Sequence

from dynamo_ray.admin.exact import parts_of
from dynamo_ray.admin.node_connections import NodeConnections
from dynamo_ray.core.exact.content import decode_content
from dynamo_ray.core.messages.exact import ExactDone, Kind, Operate


async def versions_of(
    nodes: NodeConnections, partition: int, keys: Sequence[bytes]
) -> dict[bytes, int]:
    """Return {key: version number} for deleted linearizable keys; 0 if the tombstone is gone.

    The connections `nodes` must be authenticated as a cluster member. A key is left out if none of
    its owners answers.
    """
    found: dict[bytes, int] = {}
    for node in nodes.ring.owners(partition):
        left = [key for key in keys if key not in found]
        if not left:
            break
        await nodes.reach([node])
        for part in parts_of(left, [*map(len, left)]):
            count = len(part)
            nothing, kinds = [None] * count, [int(Kind.INSPECT)] * count
            message = Operate(
                part, [partition] * count, kinds, nothing, nothing, [0] * count, [b""] * count
            )
            reply = await nodes.ask_owner(node, nodes.ring.epoch_of(partition), message)
            if not isinstance(reply, ExactDone):
                break
            for key, content in zip(part, reply.values, strict=True):
                if content:
                    found[key] = decode_content(content).version
    return found
