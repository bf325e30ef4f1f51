"""Registers what add-ons contribute to a cluster's status and to restores."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Protocol

from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.version import State, Version
from dynamo_ray.crdt.logic.header import is_reservation
from dynamo_ray.crdt.restoring import saved_value
from dynamo_ray.redis.admin.status import RedisStatus as RedisStatus
from dynamo_ray.redis.admin.status import redis_status as redis_status


class MergedValue(Protocol):
    """The merge of a key's siblings, which a plain put of the backup's bytes would not restore."""

    @property
    def identity(self) -> Hashable:
        """Equal for values that look the same to readers."""

    def replacing(self, state: State, writer: bytes) -> tuple[bytes, Dot]:
        """Return the payload and dot of a write after which `state` reads as this value."""


merged_value: Callable[[Sequence[Version]], MergedValue | None] = saved_value
is_placeholder: Callable[[Version], bool] = is_reservation  # a sibling that readers never see
