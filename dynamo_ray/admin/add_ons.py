"""Registers the add-ons' admin hooks: Redis' status and databases, CRDTs, sets and tables."""

from collections.abc import Callable, Hashable, Sequence
from typing import Protocol

from dynamo_ray.add_ons.crdt.logic.header import is_reservation
from dynamo_ray.add_ons.crdt.restoring import removals_of as removals_of
from dynamo_ray.add_ons.crdt.restoring import saved_value
from dynamo_ray.add_ons.first_seen.logic import keys
from dynamo_ray.add_ons.redis.admin.status import RedisStatus as RedisStatus
from dynamo_ray.add_ons.redis.admin.status import redis_status as redis_status
from dynamo_ray.add_ons.redis.logic.databases import PREFIXES
from dynamo_ray.add_ons.redis.logic.own_keys import is_in_database as is_in_database
from dynamo_ray.add_ons.redis.logic.own_keys import may_be_own as may_be_own
from dynamo_ray.add_ons.rows.records import codec_in as codec_in
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.version import State, Version

DATABASE_PREFIXES = PREFIXES
set_keys = keys


class MergedValue(Protocol):
    """A value that readers compute by merging siblings (a CRDT), and how to restore it."""

    @property
    def identity(self) -> Hashable:
        """A hashable value that is equal for two CRDTs if their visible contents are the same."""

    @property
    def size(self) -> int:
        """The number of bytes of the merged value."""

    def replacing(self, state: State, writer: bytes) -> tuple[bytes, Dot]:
        """Return the write (payload, version id) that replaces a key's `state` with this value."""


merged_value: Callable[[Sequence[Version]], MergedValue | None] = saved_value
is_placeholder: Callable[[Version], bool] = is_reservation  # a sibling that readers never see
