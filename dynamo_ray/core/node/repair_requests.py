"""Answers scans, and the requests of other nodes' background work (background.py)."""

from collections.abc import Sequence
from typing import Never

from dynamo_ray.core.anti_entropy.responder import (
    BAD_COMPARISON,
    answer_comparison,
    answer_fingerprints,
    is_valid_comparison,
    is_valid_fingerprint_request,
)
from dynamo_ray.core.messages.effects import (
    Effect,
    Reply,
    ReplyTo,
)
from dynamo_ray.core.messages.messages import (
    Code,
    Refused,
)
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    CompareLeaves,
    CompareSubtrees,
    Confirm,
    Copy,
    Enumerate,
    FetchBlock,
    ListFingerprints,
    Offer,
    Reap,
    Scan,
)
from dynamo_ray.core.messages.unions import (
    RepairRequest,
)
from dynamo_ray.core.node.background import BackgroundWork
from dynamo_ray.core.replica.pages import page_of
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.tombstones.local_steps import confirm, reap

UNKNOWN_REQUEST = Refused(Code.BAD_REQUEST, "a storage node does not handle this type of request")


class RepairRequests:
    def __init__(self, replica: Replica, background: BackgroundWork, page_bytes: int) -> None:
        self._replica = replica
        self._background = background
        self._page_bytes = page_bytes

    def on_request(
        self, to: ReplyTo, message: RepairRequest | Copy | Scan, now_ms: int
    ) -> Sequence[Effect]:
        replica = self._replica
        target = self._background.target
        reaper = self._background.reaper
        match message:
            case Copy() | Scan():
                return [page_of(replica, to, message, self._page_bytes)]
            case Offer():
                return target.on_offer(to, message, now_ms)
            case CommitTransfer():
                return target.on_commit(to, message)
            case CompareLeaves() | ListFingerprints() | FetchBlock():
                if not is_valid_fingerprint_request(message, len(replica.maps)):
                    return [Reply(to, BAD_COMPARISON)]
                target.on_activity(message.partition, now_ms)
                share = self._background.idle_time.share
                return [answer_fingerprints(replica, to, message, self._page_bytes, share)]
            case Compare() | CompareSubtrees() | Enumerate():
                if is_valid_comparison(message, len(replica.maps)):
                    target.on_activity(message.partition, now_ms)
                return answer_comparison(replica, to, message)
            case Confirm():
                reaper.backed_up.merge(message.backups)
                return confirm(replica, to, message, reaper.backed_up.encode())
            case Reap():
                return reap(replica, to, message, reaper.retried_ms)
        return _refuse_unknown(to, message)


def _refuse_unknown(to: ReplyTo, message: Never) -> list[Effect]:
    """Refuse a message of unknown type. `Never` makes mypy report any unhandled request type."""
    return [Reply(to, UNKNOWN_REQUEST)]
