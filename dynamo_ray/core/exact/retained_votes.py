"""Retains a copy of a partition's Paxos state while it moves between nodes, if N = 1.

With one replica, an acceptor has no peers to recover from. If either node is lost just as the move
completes, the other has the only copy. So whichever node ends up without the partition retains its
copy until the owner has all votes (see acceptor_recovery.py).
"""

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, PersistVotes, Send
from dynamo_ray.core.messages.paxos import RecoveredRegisters, RecoverRegisters
from dynamo_ray.core.messages.unions import PeerResult

LATE_KEY = b"\xff" * 8  # only asks whether the owner has all votes, so the page should be empty


class RetainedVotes:
    def __init__(self, acceptor: Acceptor) -> None:
        self._acceptor = acceptor
        self._open_requests: dict[int, RecoverRegisters] = {}  # by partition

    def on_tick(self, ring: Ring, unreachable: frozenset[bytes]) -> list[Effect]:
        out: list[Effect] = []
        kept = self._acceptor.retained | self._acceptor.abandoned
        for partition in sorted(kept - self._open_requests.keys()):
            (owner,) = ring.owners(partition)
            if owner not in unreachable:
                ids = self._acceptor.meta(partition).acceptor_ids
                request = RecoverRegisters(partition, ids, LATE_KEY)
                self._open_requests[partition] = request
                out.append(Send(owner, request))
        return out

    def has_sent(self, request: RecoverRegisters) -> bool:
        return self._open_requests.get(request.partition) is request

    def on_peer(self, request: RecoverRegisters, reply: PeerResult) -> list[PersistVotes]:
        acceptor, partition = self._acceptor, request.partition
        del self._open_requests[partition]
        if not isinstance(reply, RecoveredRegisters):
            return []
        if reply.acceptor_ids:  # the owner confirms its votes only if the ids are current
            rows = acceptor.merge_acceptor_ids(partition, reply.acceptor_ids)
        else:
            rows = acceptor.drop_retained(partition)
        return [acceptor.registers.put(rows)] if rows else []
