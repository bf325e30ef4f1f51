"""The messages between client and coordinator for `exact.first_seen`, which deduplicates keys."""

from typing import ClassVar

from dynamo_ray.core.messages.encoding import BadMessageError, register
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.values import value

DIGEST_BYTES = 16
CALLER_BYTES = 24
MAX_DIGESTS = 4096  # per message, which a coordinator handles in a few milliseconds
MAX_INDEX_BYTES = 2_000_000_000  # about 100 million keys
DAMAGED = Refused(
    Code.BAD_REQUEST,
    "this set of first_seen is damaged, because one of its exact keys is missing or was changed;"
    " restore a backup, or call forget_seen to start it again",
)


@value
class AddKeys:
    """An idempotent request to add keys to a deduplication set and report which of them are new."""

    KIND: ClassVar[int] = 82
    log: bytes  # the prefix of the exact keys that hold the set's log
    version: int  # of the exact key that names this log; a new one invalidates cached indexes
    caller: bytes  # first_seen/logic/callers.py
    digests: bytes  # of the keys, all different

    def check(self) -> None:
        fields = self.log, self.version, self.caller, self.digests
        if not (
            tuple(map(type, fields)) == (bytes, int, bytes, bytes)
            and len(self.caller) == CALLER_BYTES
            and len(self.digests) <= MAX_DIGESTS * DIGEST_BYTES
            and not len(self.digests) % DIGEST_BYTES
        ):
            raise BadMessageError(
                "the request of first_seen is malformed; fix the client that sent it"
            )


@value
class KeysAdded:
    """The reply to AddKeys. `flags` has a byte per key: 1 if this caller was the first to add it.

    `flags` is None if the coordinator is still loading the set, and the client should ask again.
    """

    KIND: ClassVar[int] = 83
    flags: bytes | None


register(AddKeys, KeysAdded, AddKeys.check)
