"""Checks, before a restore writes, that the selected keys fit the limits of the cluster."""

from collections import Counter

from dynamo_ray.admin.add_ons import merged_value
from dynamo_ray.admin.exact import ExactRow, is_lock
from dynamo_ray.admin.restore_selection import quoted
from dynamo_ray.admin.restore_source import Source
from dynamo_ray.admin.status import Status
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.scan.listing import ExactColumns
from dynamo_ray.core.setting_changes import MAX_BYTES, SAFE_BYTES
from dynamo_ray.core.versions.columns import Shape, rows_where, rows_with
from dynamo_ray.core.versions.restoring import live_versions
from dynamo_ray.core.versions.version import VERSION, put_ids_of
from dynamo_ray.errors import BackupRefusedError
from dynamo_ray.native.columns import shapes_of, values_of
from dynamo_ray.storage.codec import Columns

KEY_SHOWN = 40  # bytes


class LimitCheck:
    """Measures the keys that `source` selects. Add all of them, then call `finish`.

    A key without a value to restore is no reason to refuse. If it is too large, `source` omits it.
    """

    def __init__(self, source: Source, config: ClusterConfig, now_ms: int) -> None:
        self._source, self._config, self._now_ms = source, config, now_ms
        self._limits = config.settings.limits
        self._is_origin = source.backup.origin.cluster_id == config.cluster_id.hex()
        self._counts = Counter[str]()  # limit -> the number of keys beyond it
        self._largest: dict[str, tuple[int, bytes]] = {}  # limit -> (size, key) of the largest
        self._live_bytes = 0  # of all keys and values, at least

    @property
    def has_values(self) -> bool:
        return self._live_bytes > 0

    def add_file(self, file: int, content: Columns | ExactColumns) -> None:
        """Measure a verified file. Its exact keys that are not plain are left to `add_exact`."""
        if isinstance(content, Columns):
            self._add_states(content)
            return
        keys, values, *_ = self._source.on_verified(file, content)
        for limit, column in ("key_bytes", keys), ("value_bytes", values):
            self._live_bytes += sum(sizes := [*map(len, column)])
            for row in rows_where(map(getattr(self._limits, limit).__lt__, sizes)):
                self._measure(limit, keys[row], sizes[row])

    def _add_states(self, columns: Columns) -> None:
        (keys, states), limits = self._source.selected(columns), self._limits
        live, values = rows_with(Shape.LIVE, shapes_of(states, self._now_ms)), values_of(states)[0]
        for column in keys, values:
            self._live_bytes += sum(map(len, map(column.__getitem__, live)))
        # No shorter state can exceed a limit, so most need not be decoded.
        fitting = min(limits.value_bytes, limits.sibling_bytes, limits.siblings * VERSION.size)
        large = rows_where(map(fitting.__lt__, map(len, states)))
        for row in {*large, *rows_where(map(limits.key_bytes.__lt__, map(len, keys)))}:
            self._add_state(keys[row], states[row])

    def _add_state(self, key: bytes, state: bytes) -> None:
        if not (versions := live_versions(state, self._now_ms)):
            if len(key) > self._limits.key_bytes or 2 * len(state) > self._limits.frame_bytes:
                self._source.omitted.add(key)
            return
        self._measure("key_bytes", key, len(key))
        if (shared := merged_value(versions)) is None:
            self._measure("value_bytes", key, max(len(one.payload) for one in versions))
        else:  # its writers merge all siblings into one value
            self._measure_merged("value_bytes", key, shared.size)
        if (puts := len({*put_ids_of(state)})) > 1:  # the duplicates of one put are no siblings
            self._measure_merged("siblings", key, puts)
            self._measure_merged("sibling_bytes", key, len(state))
            self._measure_merged("frame_bytes", key, 2 * len(state))

    def add_exact(self, row: ExactRow, is_in_object: bool) -> None:
        # The keys of an object expire with its root key, whatever their own lifetimes are.
        has_expired = self._source.left_ms(row, self._now_ms) <= 0 < row.left_ms
        if (has_expired and not is_in_object) or is_lock(row.key, row.value, row.left_ms):
            if len(row.key) > self._limits.key_bytes:
                self._source.omitted_exact.add(row.key)
            return
        self._live_bytes += len(row.key) + len(row.value)
        self._measure("key_bytes", row.key, len(row.key))
        self._measure("value_bytes", row.key, len(row.value))

    def _measure(self, limit: str, key: bytes, size: int) -> None:
        if size > getattr(self._limits, limit):
            self._counts[limit] += 1
            self._largest[limit] = max(self._largest.get(limit, (0, b"")), (size, key))

    def _measure_merged(self, limit: str, key: bytes, size: int) -> None:
        # Concurrent writes can take a key beyond a limit, so the original's own limit must suffice.
        original = self._source.backup.settings.get(f"limits.{limit}")
        if isinstance(original, int):
            self._measure(limit, key, min(size, original))
        elif not self._is_origin:
            self._measure(limit, key, size)

    def finish(self, status: Status) -> None:
        """Raise BackupRefusedError if the keys do not fit the cluster, which has this `status`."""
        if self._largest:
            raise BackupRefusedError(self._refusal())
        needed, room = self._live_bytes * self._config.settings.n, _memory_of(status)
        if not self._is_origin and room is not None and needed > room:
            raise BackupRefusedError(
                f"the copies of the backup's keys need over {needed:,} bytes of memory, but the"
                f" nodes of {self._config.name} have {room:,} for data, so nothing was restored;"
                " raise --node-memory with `dynamo-ray settings node_memory=SIZE`, or add nodes on"
                " further machines"
            )

    def _refusal(self) -> str:
        found, needed = [], {}
        for limit, (size, key) in sorted(self._largest.items()):
            count, example = self._counts[limit], quoted(key[:KEY_SHOWN])
            found.append(
                f"limits.{limit} is {getattr(self._limits, limit):,}, too low for {count:,}"
                f" key{'s' * (count != 1)} ({example}{'…' * (len(key) > KEY_SHOWN)} needs {size:,})"
            )
            needed[limit] = size
        largest = max(needed.get("value_bytes", 0), needed.get("sibling_bytes", 0))
        if "frame_bytes" in needed:
            needed["frame_bytes"] = max(needed["frame_bytes"], 2 * largest)
        name, changes = self._config.name, " ".join(f"limits.{x}={n}" for x, n in needed.items())
        force = " --force" * (largest > SAFE_BYTES)
        advice = f"run `dynamo-ray settings -c {name} {changes}{force}`"
        if largest > MAX_BYTES:
            advice = f"create a cluster with {changes}"
        return (
            f"the backup exceeds the limits of {name}, so nothing was restored:"
            f" {', and '.join(found)}; {advice}, or select other keys with a prefix"
        )


def _memory_of(status: Status) -> int | None:
    """Return at most how many bytes of data all nodes can hold, or None if that is unknown."""
    room = 0
    for node in status.nodes:
        if not (bound := node.memory.get("bound")):
            return None
        # The keys that a node has may be those of the backup.
        has_keys = node.keys or node.exact.get("keys")
        room += bound if has_keys else max(0, bound - node.memory.get("used", 0))
    return room
