"""Tests of the pure functions that admit runs, page entries and find garbage."""

import pytest

from dynamo_ray.langgraph import admission
from dynamo_ray.langgraph.admission import NULL_TASK, Refusal, Write, position_of, refusal
from dynamo_ray.langgraph.layout import ThreadKeys, parse_page
from dynamo_ray.langgraph.threads import garbage, heads, paging
from dynamo_ray.langgraph.threads.records import (
    BlobRef,
    CheckpointEntry,
    Head,
    Paged,
    WritesEntry,
    decode_page,
    size_of,
)

KEYS = ThreadKeys("p", "t")
EMPTY = Head("t", "values", "pages")


def checkpoint(name, parent=None, namespace="", body=b"", **more):
    return CheckpointEntry(0, namespace, name, parent, b"", body, {})._replace(**more)


def writes(name, body=b"", namespace=""):
    return WritesEntry(0, namespace, name, "task", "", body)


def acquired(head, run_id):
    return admission.acquire(head, run_id, "", None)


def grown(head, *drafts):
    return paging.append(head, drafts).head


def encoded(head):
    return heads.encode_head(head, heads.PackedEntries().updated(head.entries))


def numbered(*drafts):
    return [draft._replace(number=number) for number, draft in enumerate(drafts, 1)]


READ = grown(acquired(EMPTY, "old"), checkpoint("a"))
DELETED = Head("t", "other values", "other pages")


@pytest.mark.parametrize(
    ("seen", "head", "expected"),
    [
        (READ, READ, None),
        (READ, paging.rebuild(READ, "pruned", READ.entries, KEYS)[0], None),
        (READ, grown(READ, writes("a")), Refusal.CONTINUED),
        (READ, acquired(READ, "rival"), Refusal.CONTINUED),
        (READ, admission.end_epoch(READ), Refusal.CONTINUED),
        (READ, DELETED, Refusal.DELETED),
        (READ, grown(acquired(DELETED, "old"), checkpoint("a")), Refusal.DELETED),
        (EMPTY, DELETED, None),
        (EMPTY, grown(acquired(DELETED, "rival"), checkpoint("a")), Refusal.CONTINUED),
    ],
)
def test_run_cannot_take_over_a_thread_that_changed_after_the_run_read_it(seen, head, expected):
    assert refusal(head, "me", position_of(seen), has_acquired=False) is expected


@pytest.mark.parametrize("start", [EMPTY, READ])
def test_run_may_write_until_another_writer_takes_over_the_thread(start):
    mine = acquired(start, "me")
    seen = position_of(mine)
    assert refusal(grown(mine, checkpoint("b")), "me", seen, True) is None
    assert refusal(acquired(mine, "rival"), "me", seen, True) is Refusal.CONTINUED
    assert refusal(admission.end_epoch(mine), "me", seen, True) is Refusal.CONTINUED
    assert refusal(DELETED, "me", seen, True) is Refusal.DELETED


def test_blind_write_to_a_conversation_is_never_refused_as_a_conflict():
    assert refusal(READ, "me", None, False) is None


def test_starting_a_run_keeps_the_conversations_ttl_and_aborts_a_prune_in_progress():
    head = admission.acquire(READ._replace(staging_area="s", ttl_s=5), "me", "", 9)
    assert (head.staging_area, head.ttl_s) == ("", 5)
    assert admission.acquire(EMPTY, "me", "", 9).ttl_s == 9


def write(channel, epoch, task_id="task", slot=0, path=""):
    return Write(path, task_id, slot, channel, ("", b"%d" % epoch), epoch)


def test_task_that_is_saved_twice_keeps_its_first_output_but_its_latest_error():
    log = [write("x", 1), write("__error__", 1, slot=-1), write("x", 2)]
    log += [write("__error__", 2, slot=-1), write("x", 2, "a", path="~")]
    assert admission.effective_writes(log) == [log[3], log[0], log[4]]


@pytest.mark.parametrize(
    ("others", "is_open"),
    [
        ([write("__interrupt__", 1)], True),
        ([write("__interrupt__", 1), write("result", 2)], True),
        ([write("__interrupt__", 2)], False),
        ([write("__interrupt__", 1), write("__error__", 3)], False),
        ([], False),
    ],
)
def test_resumed_run_counts_as_in_progress_until_an_interrupt_or_error_is_stored(others, is_open):
    answer = write("__resume__", 2, NULL_TASK)
    for log in ([answer, *others], [*others, answer]):
        assert admission.stored_answer(log) == answer
        assert admission.is_open(answer, log) == is_open


def test_large_checkpoint_values_get_their_own_keys_and_each_commit_has_a_bounded_size():
    head = acquired(EMPTY, "me")._replace(value_count=3)
    big = bytes(paging.INLINE_BYTES + 1)
    appended = paging.append(head, [checkpoint("a", body=big), writes("a", big)])
    assert list(appended.values) == [BlobRef(1, 3, len(big)), BlobRef(1, 4, len(big))]
    assert appended.head.value_count == 5
    assert heads.decode_head(encoded(appended.head))[0] == appended.head
    many = paging.append(head, [writes("a", big[1:])] * 1000)
    assert 1 < len(many.entries) < 40


def test_archiving_thread_history_loses_nothing_and_leaves_the_latest_checkpoint_in_place():
    body = bytes(5000)
    drafts = [checkpoint(name, body=body) for name in "cab"] + [writes("b"), writes("a")]
    head = grown(EMPTY, *drafts, checkpoint("z", None, "sub", body), writes("z", body, "sub"))
    flushed, pages = paging.flush(head, KEYS)
    assert [entry.id for entry in flushed.entries] == ["b", "b"]
    paged = [entry for page in pages.values() for entry in decode_page(page)]
    assert sorted([*paged, *flushed.entries], key=lambda one: one.number) == list(head.entries)
    facts = [parse_page(key)[1:] for key in pages]
    assert facts == [(1, 5, b"a", b"c", 5, b"c"), (1, 7, b"z", b"z", 7, b"z")]
    assert (flushed.root_pages, flushed.nested_pages) == ((1, "c", 5), (1, "z", 7))
    assert paging.flush(flushed, KEYS) == (flushed, {})


def test_conversation_metadata_stays_small_however_many_task_writes_are_stored():
    head = grown(EMPTY, checkpoint("a"))
    for _ in range(300):
        head = grown(paging.flush(head, KEYS)[0], writes("a", bytes(1000)))
        assert size_of(head.entries) < paging.RETAINED_BYTES + 2000


def piece(epoch, number, area="values"):
    return KEYS.pieces(area, BlobRef(epoch, number, 1))[0]


def test_garbage_collection_keeps_keys_that_are_referenced_or_about_to_be_committed():
    head = EMPTY._replace(epoch=2, value_count=2, staging_area="staged")
    entries = [writes("a", BlobRef(1, 0, 1)), checkpoint("a", channels={"x": BlobRef(2, 0, 1)})]
    pages = {
        area: KEYS.page(area, "", 1, ["a"], Paged(1, "a", 1))
        for area in ("pages", "staged", "values", "old")
    }
    spared = [piece(1, 0), piece(2, 0), piece(2, 2), piece(1, 1, "staged"), KEYS.renewal("values")]
    spared += [pages["pages"], pages["staged"]]
    doomed = [piece(1, 1), piece(1, 7), piece(2, 1), piece(1, 0, "old")]
    doomed += [pages["values"], pages["old"]]
    assert garbage.unreferenced_keys(spared + doomed, head, entries, KEYS) == doomed


def test_uncommitted_large_values_are_garbage_collected_only_after_their_graph_run_ends():
    head = EMPTY._replace(epoch=5, writer="me", value_count=2, has_large_values=True)
    head = acquired(head, "next")
    listed = [piece(4, 9), piece(5, 1), piece(5, 2), piece(5, 3), piece(6, 0), piece(7, 0)]
    assert garbage.abandoned_pieces(listed, head) == [piece(5, 2), piece(5, 3)]


def test_prune_keeps_the_latest_checkpoint_of_each_namespace_with_its_writes():
    log = numbered(
        checkpoint("b"),
        writes("b"),
        checkpoint("s", None, "sub"),
        checkpoint("a", "b"),
        writes("a"),
    )
    assert garbage.latest_only(log) == log[2:]


def test_prune_keeps_but_hides_the_ancestors_needed_to_rebuild_delta_channels():
    seeds = {"x": BlobRef(1, 0, 1), "other": BlobRef(1, 1, 1)}
    log = numbered(
        checkpoint("a"),
        checkpoint("b", "a", channels=seeds, replays=("y",)),
        writes("b"),
        checkpoint("fork", "b", replays=("x", "y")),
        checkpoint("c", "b", replays=("x",)),
        checkpoint("d", "c", replays=("x", "y")),
    )
    kept = garbage.latest_only(log)
    assert kept == [
        log[1]._replace(is_hidden=True, channels={"x": seeds["x"]}),
        log[2],
        log[4]._replace(is_hidden=True),
        log[5],
    ]
    assert garbage.latest_only(kept) == kept
    assert garbage.latest_only([*kept, checkpoint("e", "d", number=9)])[0].id == "e"
