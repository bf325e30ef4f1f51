"""Tests of applying operations to an exact key's content, and of recognising retries."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.exact import content as contents
from dynamo_ray.core.exact.content import (
    ENTRY,
    ID_BYTES,
    ID_RETENTION_MS,
    MAX_AHEAD_MS,
    MAX_RECENT_IDS,
    NO_ID,
    VERSION_GAP,
    Content,
    ExactOperation,
    Result,
    apply,
    decode_content,
    expired,
    is_ahead,
    lifetime_of,
    pruned,
)
from dynamo_ray.core.messages.exact import (
    IF_INTEGER,
    IF_PRESENT,
    MAX_SUM,
    Kind,
    Outcome,
    if_absent_since,
)
from dynamo_ray.core.versions.expiry import KEEP_TTL

U64 = st.integers(0, (1 << 64) - 1)
IDS = st.binary(min_size=ID_BYTES, max_size=ID_BYTES)
DONES = st.lists(st.binary(min_size=ENTRY.size, max_size=ENTRY.size), max_size=3).map(b"".join)


def id_of(ms: int, number: int = 0, client: bytes = b"alice") -> bytes:
    return ms.to_bytes(8, "big") + client + number.to_bytes(3, "big")


def put(ms: int, value: bytes, condition: int | None = None, **more: int) -> ExactOperation:
    return ExactOperation(Kind.PUT, value, condition, id=id_of(ms), **more)  # type: ignore[arg-type]


def add(ms: int, amount: bytes, **more: int) -> ExactOperation:
    return ExactOperation(Kind.ADD, amount, id=id_of(ms), **more)  # type: ignore[arg-type]


@given(st.none() | st.binary(max_size=9), U64, U64, IDS, IDS, DONES)
def test_state_of_a_linearizable_key_is_unchanged_by_encoding_and_decoding(
    value: bytes | None, version: int, ttl_ms: int, since: bytes, forgotten: bytes, done: bytes
) -> None:
    content = Content(value, version, ttl_ms, since, forgotten, done)
    given_back = content.to_bytes()
    assert decode_content(given_back) == content
    assert lifetime_of(given_back) == (
        (ttl_ms, since) if value is not None and ttl_ms else (0, NO_ID)
    )


def test_empty_bytes_decode_to_a_register_without_a_value_or_ttl() -> None:
    assert decode_content(b"") == Content()
    assert lifetime_of(b"") == (0, NO_ID)


HELD, _ = apply(Content(), put(1, b"old"))
GONE, _ = apply(HELD, ExactOperation(Kind.DELETE, id=id_of(2)))


@pytest.mark.parametrize(
    ("before", "operation", "answer", "value"),
    [
        (Content(), ExactOperation(Kind.GET), Result(Outcome.DONE, 0, None), None),
        (HELD, ExactOperation(Kind.GET), Result(Outcome.DONE, 1, b"old"), b"old"),
        (GONE, ExactOperation(Kind.GET), Result(Outcome.DONE, 0, None), None),
        (HELD, put(9, b"new"), Result(Outcome.DONE, 2), b"new"),
        (HELD, put(9, b"new", 1), Result(Outcome.DONE, 2), b"new"),
        (HELD, put(9, b"new", 2), Result(Outcome.REFUSED, 1, b"old"), b"old"),
        (HELD, put(9, b"new", 0), Result(Outcome.REFUSED, 1, b"old"), b"old"),
        (Content(), put(9, b"new", 0), Result(Outcome.DONE, 1), b"new"),
        (GONE, put(9, b"new", 0), Result(Outcome.DONE, 3), b"new"),
        (GONE, put(9, b"new", 2), Result(Outcome.REFUSED, 0, None), None),
        (HELD, ExactOperation(Kind.DELETE, None, 1, id=id_of(9)), Result(Outcome.DONE, 2), None),
        (
            HELD,
            ExactOperation(Kind.DELETE, None, 3, id=id_of(9)),
            Result(Outcome.REFUSED, 1, b"old"),
            b"old",
        ),
        (HELD, add(9, b"1"), Result(Outcome.NO_NUMBER, 1, b"old"), b"old"),
        (GONE, add(9, b"-7"), Result(Outcome.DONE, 3, b"-7"), b"-7"),
    ],
)
def test_each_register_operation_gives_the_expected_result_value_and_version(
    before: Content, operation: ExactOperation, answer: Result, value: bytes | None
) -> None:
    after, told = apply(before, operation)
    assert told == answer
    assert after.value == value
    changes = answer.outcome == Outcome.DONE and operation.kind != Kind.GET
    assert after.version == before.version + changes
    assert (after == before) == (not changes)


@pytest.mark.parametrize(
    ("held", "amount", "total"),
    [
        (b"0", b"%d" % MAX_SUM, MAX_SUM),
        (b"1", b"%d" % MAX_SUM, None),
        (b"%d" % MAX_SUM, b"-1", MAX_SUM - 1),
        (b"0", b"%d" % -MAX_SUM, -MAX_SUM),
        (b"-1", b"%d" % -MAX_SUM, None),
        (b"", b"1", None),
        (b"1.5", b"1", None),
        (b" 1", b"1", None),
        (b"-", b"1", None),
        (b"1" * 20, b"1", None),
        (b"5", b"five", None),
        (b"-5", b"5", 0),
    ],
)
def test_increment_works_only_with_64_bit_integers(
    held: bytes, amount: bytes, total: int | None
) -> None:
    before, _ = apply(Content(), put(1, held))
    after, answer = apply(before, add(2, amount))
    if total is None:
        assert (after, answer) == (before, Result(Outcome.NO_NUMBER, 1, held))
    else:
        assert answer == Result(Outcome.DONE, 2, b"%d" % total)
        assert apply(after, add(2, amount)) == (after, answer)


def test_put_can_keep_the_lifetime_of_the_old_value() -> None:
    before, _ = apply(Content(), put(1, b"old", ttl_ms=500))
    after, _ = apply(before, put(2, b"new", condition=1, ttl_ms=KEEP_TTL))
    assert after.value == b"new"
    assert lifetime_of(after.to_bytes()) == lifetime_of(before.to_bytes()) == (500, id_of(1))
    for_ever, _ = apply(HELD, put(2, b"new", ttl_ms=KEEP_TTL))
    assert lifetime_of(for_ever.to_bytes()) == (0, NO_ID)


def test_retried_operation_returns_its_first_result_and_is_not_applied_again() -> None:
    once, first = apply(Content(), add(1, b"5"))
    more, _ = apply(once, add(2, b"1"))
    assert apply(more, add(1, b"5")._replace(again=True)) == (more, first)


def test_refused_conditional_put_is_refused_on_retry_even_if_its_condition_now_holds() -> None:
    late = put(5, b"new", 0, again=True)
    refused, answer = apply(HELD, late)
    assert answer == Result(Outcome.REFUSED, 1, b"old")
    assert apply(refused, late) == (refused, answer)
    gone, _ = apply(refused, ExactOperation(Kind.DELETE, id=id_of(6)))
    assert apply(gone, late) == (gone, Result(Outcome.REFUSED, 1, None))


def test_write_too_old_for_duplicate_detection_is_refused() -> None:
    other = b"bobby"
    content, _ = apply(Content(), put(1, b"old"))
    for number in range(2):  # a single client might have a wrong clock
        far = ExactOperation(Kind.PUT, b"new", id=id_of(ID_RETENTION_MS + 2, number, client=other))
        content, _ = apply(content, far)
    content = pruned(content)
    assert id_of(1) < content.forgotten < id_of(2)
    assert apply(content, put(1, b"old")) == (content, Result(None))
    late_client = ExactOperation(Kind.PUT, b"x", id=id_of(0, client=other))
    assert apply(content, late_client) == (content, Result(None))
    assert apply(content, put(2, b"x"))[1].outcome is Outcome.DONE


def test_write_is_refused_if_its_id_is_too_old_to_be_kept_for_detecting_retries() -> None:
    """Its retry could not be recognised, so a client with a slow clock must use a newer id."""
    content = Content()
    for client in (b"alice", b"bobby"):
        ahead = ExactOperation(Kind.PUT, b"new", id=id_of(2 * ID_RETENTION_MS, client=client))
        content = pruned(apply(content, ahead)[0])
    slow = ExactOperation(Kind.PUT, b"x", id=id_of(ID_RETENTION_MS - 1, client=b"carol"))
    assert apply(content, slow) == (content, Result(None))
    in_time = slow._replace(id=id_of(ID_RETENTION_MS, 1, client=b"carol"))
    done, answer = apply(content, in_time)
    assert apply(pruned(done), in_time) == (pruned(done), answer)


def test_register_keeps_a_bounded_number_of_operation_ids_for_deduplication(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert MAX_RECENT_IDS >= 256  # one ballot can carry this many operations
    monkeypatch.setattr(contents, "MAX_RECENT_IDS", 3)
    content = Content()
    for number in range(5):
        content = pruned(apply(content, ExactOperation(Kind.ADD, b"1", id=id_of(7, number)))[0])
    assert len(content.done) == 3 * ENTRY.size
    assert content.forgotten == id_of(7, 1)
    assert apply(content, ExactOperation(Kind.ADD, b"1", id=id_of(7, 1)))[1] == Result(None)


def test_client_with_a_fast_clock_does_not_get_other_clients_writes_refused_as_too_old() -> None:
    content, hour_ms = Content(), 3_600_000
    for number in range(300):
        ms, client = (hour_ms + number, b"ahead") if number % 7 == 0 else (number, b"%05d" % number)
        content, answer = apply(
            content, ExactOperation(Kind.ADD, b"1", id=id_of(ms, client=client))
        )
        content = pruned(content)
        assert answer.outcome is Outcome.DONE
    assert content.forgotten == NO_ID


def test_operation_id_far_in_the_future_is_detected() -> None:
    assert is_ahead(id_of(MAX_AHEAD_MS + 11), 10)
    assert not is_ahead(id_of(MAX_AHEAD_MS + 10), 10)
    assert not is_ahead(b"", 10)
    assert not is_ahead(id_of(10**15), 0), "the node does not know the time yet"


@pytest.mark.parametrize(
    ("before", "version", "is_done"),
    [(Content(), 4, True), (Content(version=9), 4, True), (HELD, 4, True), (HELD, 1, False)],
)
def test_backup_is_restored_unless_the_key_has_newer_content(
    before: Content, version: int, is_done: bool
) -> None:
    after, answer = apply(before, ExactOperation(Kind.RESTORE, b"saved", version, id=id_of(9)))
    if is_done:
        assert (after.value, answer) == (b"saved", Result(Outcome.DONE, version + VERSION_GAP))
    else:
        assert (after, answer) == (before, Result(Outcome.REFUSED, before.version, before.value))


def test_put_restarts_the_ttl_and_incrementing_an_existing_value_does_not() -> None:
    leased, _ = apply(Content(), put(1, b"1", ttl_ms=500))
    assert (leased.ttl_ms, leased.since) == (500, id_of(1))
    more, _ = apply(leased, add(2, b"1", ttl_ms=900))
    assert (more.ttl_ms, more.since) == (500, id_of(1))
    renewed, _ = apply(more, put(3, b"1", ttl_ms=500))
    assert (renewed.ttl_ms, renewed.since) == (500, id_of(3))
    over = expired(renewed)
    assert (over.value, over.ttl_ms, over.version) == (None, 0, renewed.version + 1)
    counted, _ = apply(over, add(4, b"1", ttl_ms=900))
    assert (counted.ttl_ms, counted.since) == (900, id_of(4))


def run(content: Content, kind: Kind, ms: int, *fields: object) -> tuple[Content, Result]:
    return apply(content, ExactOperation(kind, *fields, id=id_of(ms)))


def test_lease_expires_with_a_margin_for_clock_drift_but_a_redis_ttl_has_no_margin() -> None:
    no_margin, _ = run(Content(), Kind.SET, 1, b"1", None, 1000)
    leased, _ = run(no_margin, Kind.PUT, 2, b"1", None, 1000)
    assert [no_margin.is_expired(age) for age in (1000, 1001)] == [False, True]
    assert [leased.is_expired(age) for age in (1020, 1021)] == [False, True]
    assert decode_content(no_margin.to_bytes()) == no_margin


@pytest.mark.parametrize("kind", [Kind.SET, Kind.PUT])
def test_write_that_preserves_a_ttl_also_preserves_its_safety_margin_for_clock_drift(
    kind: Kind,
) -> None:
    before, _ = run(Content(), kind, 1, b"1", None, 1000)
    for later in (Kind.ADD, Kind.SET, Kind.PUT):
        after, _ = run(before, later, 2, b"1", None, KEEP_TTL * (later != Kind.ADD))
        assert after[2:4] == before[2:4] and after.has_no_margin == (kind == Kind.SET)


def test_expire_operation_sets_the_ttl_and_increments_the_version_but_keeps_the_value() -> None:
    after, result = run(HELD, Kind.EXPIRE, 5, None, IF_PRESENT, 700)
    assert (after.value, after.ttl_ms, after.since) == (b"old", 700, id_of(5))
    assert after.has_no_margin and result == Result(Outcome.DONE, HELD.version + 1)
    assert run(Content(), Kind.EXPIRE, 5, None, IF_PRESENT, 700) == (
        Content(),
        Result(Outcome.REFUSED),
    )


@pytest.mark.parametrize(
    "held, end",
    [(None, Outcome.DONE), (b"0", Outcome.DONE), (b"-10", Outcome.DONE), (b"", Outcome.NO_NUMBER)]
    + [(text, Outcome.REFUSED) for text in (b"007", b"-0", b"-01")],
)
def test_increment_that_requires_an_integer_refuses_a_stored_value_with_leading_zeros(
    held: bytes, end: Outcome
) -> None:
    assert run(Content(held, 1), Kind.ADD, 5, b"1", IF_INTEGER)[1].outcome == end


def test_condition_that_a_key_stayed_absent_fails_if_it_had_a_value_meanwhile() -> None:
    def version_of(content: Content) -> int:
        return decode_content(run(content, Kind.INSPECT, 0)[1].value).version

    def is_met(content: Content, version: int) -> bool:
        return run(content, Kind.SET, 9, b"x", if_absent_since(version))[1].outcome == Outcome.DONE

    never_written, deleted = Content(version=7), run(HELD, Kind.DELETE, 2)[0]
    assert version_of(never_written) == 0 and is_met(Content(version=8), 0)
    assert is_met(deleted, version_of(deleted))
    assert not is_met(deleted, 0) and not is_met(HELD, version_of(HELD))
    again = run(run(deleted, Kind.PUT, 3, b"new")[0], Kind.DELETE, 4)[0]
    assert not is_met(again, version_of(deleted))
