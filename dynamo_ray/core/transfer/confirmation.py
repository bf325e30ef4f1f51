"""Makes the old owner of a transferred partition keep its copy until the new owner confirms it.

The new owner may lose its disk just after the transfer, leaving the old copy as the only one. So
after announcing the change of ownership, the old owner asks for confirmation. The new owner gives
it only if it has seen the announcement, and has not restarted since it stored the data.

The old owner then deletes its copy. If the new owner cannot confirm, or has left the cluster, the
copy goes to the partition's owners by hinted handoff instead. See the rule synced-transfer in
docs/internals/invariants.md.
"""

from typing import TypeGuard

from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.repair import CommitTransfer, TransferCommitted
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult
from dynamo_ray.core.replica.replica import Replica


class Confirmation:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._questions: dict[int, Send[CommitTransfer]] = {}  # by partition
        self._in_flight: set[int] = set()
        self._ended: frozenset[bytes] = frozenset()

    @property
    def is_idle(self) -> bool:
        return not self._questions

    def on_published(self, target: bytes, commit: CommitTransfer) -> None:
        self._end(commit.partition)
        if target not in self._ended and commit.partition not in self._replica.owned:
            self._questions[commit.partition] = Send(target, commit)
            self._replica.unconfirmed.add(commit.partition)

    def on_placement(self, placement: Placement) -> None:
        self._ended = frozenset(placement.view.removals)
        for partition, question in list(self._questions.items()):
            if question.node in self._ended or partition in self._replica.owned:
                self._end(partition)

    def on_tick(self, unreachable: frozenset[bytes]) -> list[Send[CommitTransfer]]:
        due = [
            question
            for partition, question in self._questions.items()
            if partition not in self._in_flight and question.node not in unreachable
        ]
        self._in_flight.update(question.message.partition for question in due)
        return due

    def has_sent(self, request: NodeRequest) -> TypeGuard[CommitTransfer]:
        if not isinstance(request, CommitTransfer):
            return False
        question = self._questions.get(request.partition)
        return question is not None and question.message is request

    def on_peer(self, request: CommitTransfer, reply: PeerResult) -> None:
        partition = request.partition
        self._in_flight.discard(partition)
        if isinstance(reply, TransferCommitted):
            self._replica.transferred_to[partition] = self._questions[partition].node
            self._end(partition)
        elif isinstance(reply, Refused) and reply.code == Code.NOT_READY:
            self._end(partition)

    def _end(self, partition: int) -> None:
        self._questions.pop(partition, None)
        self._in_flight.discard(partition)
        self._replica.unconfirmed.discard(partition)
