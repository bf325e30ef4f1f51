"""Tests of the copies that W needs from stand-ins, with every state of each node in every order."""

from itertools import product

import pytest

from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.messages.effects import Done, Send
from dynamo_ray.core.messages.messages import Code, Merge, Mint, Minted
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import clock_of
from tests.core.histories import dot, node_id, state, version

A, B, C, D, E = (node_id(letter) for letter in "abcde")
HELD = state(version(dot("a", 1), b"v"))
MINT = Mint([b"k"], [7], [b"v"], [CONCURRENT], [b"i" * 16], [0])
OWNERS = "up", "suspected", "failing"
# A full stand-in still takes a copy that W needs. The coordinator may know that it is full.
STAND_INS = "roomy", "full", "known to be full", "exhausted", "failing"


class History:
    """One put that A has minted, and what the other nodes have been sent and have stored."""

    def __init__(self, nodes, w, strict):
        self.nodes, self.w, self.strict = nodes, w, strict
        suspected = frozenset(node for node in nodes if nodes[node] == "suspected")
        full = frozenset(node for node in nodes if nodes[node] == "known to be full")
        self.put = Put(MINT, Route((A, B, C), (D, E), suspected, full=full), w, strict)
        self.open, self.sent, self.copies, self.succeeded = [], [], {A}, None
        self._note(self.put.start())
        if self.succeeded is None:
            self._note(self.put.on_minted(A, Minted([HELD], [clock_of(HELD)])))

    def answer(self, index):
        send = self.open.pop(index)
        node, merge, kind = send.node, send.message, self.nodes[send.node]
        if kind in ("failing", "suspected"):
            self._note(self.put.on_failure(node, False, merge))
        elif kind == "exhausted" or ("full" in kind and not merge.is_needed):
            self._note(self.put.on_refused(node, Code.HINTS_FULL, merge))
        else:
            self.copies.add(merge.hint_for or node)
            self._note(self.put.on_merged(node))

    def _note(self, effects):
        for effect in effects:
            if isinstance(effect, Done):
                self.succeeded = not effect.outcome.failures
                assert not self.succeeded or len(self.copies) >= self.w
            elif isinstance(effect, Send) and isinstance(effect.message, Merge):
                self._check(effect.node, effect.message)
                self.open.append(effect)
                self.sent.append(effect)

    def _check(self, node, merge):
        assert bool(merge.hint_for) == (node in (D, E))
        assert merge.is_needed or self.nodes[node] != "known to be full"
        if merge.is_needed:
            expected = self.copies | {one.message.hint_for or one.node for one in self.open}
            assert len(expected) < self.w and not self.strict, "W does not need this copy"
            assert merge.hint_for not in expected, "an owner and its stand-in count once"
            earlier = [one.message for one in self.sent if one.node == node]
            assert merge not in earlier and all(one.hint_for == merge.hint_for for one in earlier)


def outcomes(nodes, w, strict, order=()):
    """Yield whether the put succeeds, for each order of replies that begins with `order`."""
    history = History(nodes, w, strict)
    for index in order:
        history.answer(index)
    if not history.open:
        yield history.succeeded
    for index in range(len(history.open)):
        yield from outcomes(nodes, w, strict, (*order, index))


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("w", [1, 2, 3])
@pytest.mark.parametrize("second_owner", OWNERS)
def test_put_succeeds_if_w_nodes_have_room_for_it(second_owner, w, strict):
    for kinds in product([second_owner], OWNERS, STAND_INS, STAND_INS):
        nodes = dict(zip((B, C, D, E), kinds, strict=True))
        willing = [kind for kind in kinds[2:] if kind not in ("exhausted", "failing")]
        copies = 1 + kinds.count("up") + (0 if strict else len(willing))
        assert set(outcomes(nodes, w, strict)) == {copies >= w}, kinds
