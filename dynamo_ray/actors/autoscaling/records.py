"""Stores the `--follow-machines` setting, and the journal of the node changes that it has made.

Both are in Ray's key-value store, which has put-if-absent but no compare-and-swap. So each version
of the journal has a key of its own, and the highest version is the current one.
"""

from dataclasses import astuple

import msgpack

from dynamo_ray.core.autoscaling.journal import Journal, journal_from
from dynamo_ray.core.autoscaling.setting import AutoscalingSetting
from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/following"


def read_setting(cluster_id: bytes) -> AutoscalingSetting | None:
    """Return how the cluster follows Ray's machines, or None if that was never set in this Ray."""
    # These two keys outlast a stop, and may then be all that says that following was switched off.
    after_s = ray_internals.kv_get(cluster_id.hex(), namespace=NAMESPACE)
    if not after_s:
        return None
    rest = ray_internals.kv_get(f"{cluster_id.hex()}-size", namespace=NAMESPACE)
    kept, most, avoid_spot = msgpack.unpackb(rest)[:3] if rest else (0, 0, False)
    return AutoscalingSetting(float(after_s), 0 if float(after_s) else kept, most, avoid_spot)


def write_setting(cluster_id: bytes, setting: AutoscalingSetting) -> None:
    after_s, *rest = astuple(setting)
    # The limit goes first, so that the cluster never follows without it.
    ray_internals.kv_put(f"{cluster_id.hex()}-size", msgpack.packb(rest), namespace=NAMESPACE)
    ray_internals.kv_put(cluster_id.hex(), repr(after_s), namespace=NAMESPACE)


def read_journal(cluster_id: bytes) -> Journal:
    while keys := _keys(cluster_id):
        # A writer deletes the key if it has added a newer version meanwhile.
        if packed := ray_internals.kv_get(keys[-1], namespace=NAMESPACE):
            return journal_from(msgpack.unpackb(packed))
    return Journal()


def write_journal(cluster_id: bytes, journal: Journal) -> bool:
    """Save the journal of automatic node changes. Return False if another writer was first."""
    key, packed = f"{cluster_id.hex()}/{journal.version:016x}", msgpack.packb(journal.to_dict())
    if ray_internals.kv_put(key, packed, overwrite=False, namespace=NAMESPACE):
        return False
    *older, latest = _keys(cluster_id)
    for one in older:
        ray_internals.kv_del(one, namespace=NAMESPACE)
    return latest == key.encode()  # a writer that was paused may have recreated a deleted key


def _keys(cluster_id: bytes) -> list[bytes]:
    return sorted(ray_internals.kv_list(f"{cluster_id.hex()}/", namespace=NAMESPACE))
