"""Tests of combining the replies to a message that was split into parts."""

from typing import Any

from dynamo_ray.core.coordination.combined_reply import CombinedReply, Failed
from dynamo_ray.core.coordination.rerouting import Part
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Merge, Merged, Refused

KEYS = [b"a", b"b", b"c"]
FIRST, SECOND = Part([0, 2], b"A" * 8, None, b""), Part([1], b"B" * 8, None, b"")
REFUSED = Refused(Code.NOT_READY)
LOST = Failed(True)


def joined(message: Any, first: Any, second: Any) -> Any:
    """Return the combined reply to a two-part message whose second part is answered first."""
    combined = CombinedReply(Send(b"A" * 8, message))
    combined.add([FIRST, SECOND])
    assert combined.on_end(SECOND, second) is None
    return combined.on_end(FIRST, first)


def test_results_of_a_split_fetch_are_joined_in_key_order() -> None:
    message = Fetch(KEYS, [0, 1, 0])
    end = joined(message, Fetched([b"1", None]), Fetched([b"2"]))
    assert end == Fetched([b"1", b"2", None], True)
    assert not joined(message, Fetched([b"1", None]), Fetched([b"2"], False)).complete


def test_replication_message_split_among_nodes_succeeds_only_if_every_part_succeeds() -> None:
    message = Merge(KEYS, [0, 1, 0], [b"s"] * 3)
    assert joined(message, Merged(), Merged()) == Merged()
    assert joined(message, Merged(), REFUSED) == LOST
    assert joined(message, REFUSED, REFUSED) == REFUSED


def test_replies_are_combined_in_key_order_after_a_batch_read_is_split_twice() -> None:
    combined = CombinedReply(Send(b"A" * 8, Fetch(KEYS, [0, 1, 0])))
    combined.add([FIRST, SECOND])
    parts = [Part([row], b"C" * 8, None, b"") for row in (0, 2)]
    combined.add(parts)
    assert combined.on_end(parts[1], Fetched([b"3"])) is None
    assert combined.on_end(SECOND, Fetched([b"2"])) is None
    assert combined.on_end(parts[0], Fetched([b"1"])) == Fetched([b"1", b"2", b"3"], True)
