"""Tests that an exact key remembers an operation's id only until its client has finished it."""

from dynamo_ray.core.client.ids import IdGenerator
from dynamo_ray.core.exact.content import ENTRY, Content, ExactOperation, Result, apply, pruned
from dynamo_ray.core.messages.exact import Kind, Outcome

ONE, TWO = b"1", b"22222"


def add(id_: bytes, settled_ms: int) -> ExactOperation:
    return ExactOperation(Kind.ADD, ONE, None, 0, id_, settled_ms)


def test_register_keeps_only_one_id_for_deduplication_if_one_client_writes_sequentially() -> None:
    clock, content = IdGenerator(b"11111"), Content()
    for ms in range(100):
        ids = clock.begin(ms, 1)
        content, answer = apply(pruned(content), add(ids[0], clock.settled_ms))
        assert answer.value == b"%d" % (ms + 1)
        clock.end(ids)
    assert len(pruned(content).done) == ENTRY.size


def test_retry_of_an_unfinished_operation_is_deduplicated_after_later_operations_finish() -> None:
    clock = IdGenerator(b"11111")
    slow = clock.begin(5, 1)
    content, first = apply(Content(), add(slow[0], clock.settled_ms))
    for ms in range(10, 20):
        ids = clock.begin(ms, 1)
        content, _ = apply(pruned(content), add(ids[0], clock.settled_ms))
        clock.end(ids)
    assert apply(pruned(content), add(slow[0], 5)) == (pruned(content), first)


def test_late_duplicate_of_a_finished_operation_is_not_applied_again() -> None:
    clock, other = IdGenerator(b"11111"), IdGenerator(TWO)
    early = clock.begin(5, 1)
    content, _ = apply(Content(), add(early[0], clock.settled_ms))
    clock.end(early)
    late = clock.begin(9, 1)
    content, _ = apply(content, add(late[0], clock.settled_ms))
    content, _ = apply(content, add(other.begin(1, 1)[0], 1))  # each client has its own clock
    content = pruned(content)
    assert len(content.done) == 2 * ENTRY.size
    assert apply(content, add(early[0], 5)) == (content, Result(None))
    assert apply(content, add(late[0], 5))[1] == Result(Outcome.DONE, 2, b"2")
