"""Tracks and logs a node's progress while it recovers its data from disk.

Other threads read the recovery thread's counters without a lock, so may see inconsistent values.
"""

import logging
from typing import Any

from dynamo_ray.process import runtime

LOG_EVERY_S = 5.0
_log = logging.getLogger("dynamo_ray.server")


class RecoveryProgress:
    def __init__(self, name: str) -> None:
        self.has_begun = False
        self._name = name
        self._records = self._bytes = self._total_bytes = 0
        self._began_at = self._ended_at = self._logged_at = 0.0

    def begin(self) -> None:
        self._records = self._bytes = self._total_bytes = 0
        self._ended_at = 0.0
        self._began_at = self._logged_at = runtime.monotonic()
        self.has_begun = True

    def on_progress(self, records: int, size: int, in_all: int) -> None:
        self._records, self._bytes, self._total_bytes = records, size, in_all
        now = runtime.monotonic()
        if now - self._logged_at >= LOG_EVERY_S:
            self._logged_at = now
            # Logged as a warning, because Ray discards lower log levels.
            _log.warning("%s", describe_recovery(self._name, self.to_dict()))

    def end(self, records: int, size: int) -> None:
        self._records, self._bytes = records, size
        self._ended_at = runtime.monotonic()

    def to_dict(self) -> dict[str, Any]:
        seconds = (self._ended_at or runtime.monotonic()) - self._began_at
        return {
            "records": self._records,
            "bytes": self._bytes,
            "bytes_in_all": max(self._bytes, self._total_bytes),
            "seconds": round(seconds, 4),
            "records_per_s": round(self._records / seconds) if seconds > 0 else 0,
        }


def describe_recovery(name: str, progress: dict[str, Any]) -> str:
    return (
        f"{name} is recovering its data: {progress['bytes'] / 1e6:,.0f} of"
        f" {progress['bytes_in_all'] / 1e6:,.0f} MB, {progress['records']:,} records,"
        f" {progress['records_per_s']:,} a second"
    )
