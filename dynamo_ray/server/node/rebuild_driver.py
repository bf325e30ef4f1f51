"""Records on disk that a node has rebuilt partitions (core/anti_entropy/rebuild.py)."""

from dynamo_ray.core.messages.effects import RecordComplete
from dynamo_ray.server.node.log_driver import LogDriver


async def record_complete(log: LogDriver, effect: RecordComplete) -> None:
    """End the doubt about the effect's partitions, so that they count for read quorums."""
    node = log.node

    def still_to_prove() -> frozenset[int]:
        # Exclude partitions that this node has inherited in the meantime.
        return effect.partitions & node.to_rebuild

    saved = frozenset[int]()
    try:
        sure, is_durable = await log.run_prepared(still_to_prove, log.storage.proved)
        if is_durable:
            saved = sure
    finally:
        node.on_recorded_complete(saved)
