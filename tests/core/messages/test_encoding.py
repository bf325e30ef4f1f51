"""Tests of message encoding: round trips, and rejection of malformed client input."""

from dataclasses import replace
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.add_ons.first_seen.logic.messages import AddKeys, KeysAdded
from dynamo_ray.core.messages.encoding import _CLASSES, BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.exact import (
    ClientExact,
    ExactDone,
    FetchedExact,
    FetchExact,
    Kind,
    Operate,
)
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    ClientTraced,
    Code,
    Failure,
    Fetch,
    Fetched,
    GetDone,
    Merge,
    Merged,
    Mint,
    Minted,
    PutDone,
    Refused,
    Traced,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.messages.paxos import (
    Accept,
    Accepted,
    Ballots,
    CompareRegisters,
    CutoffSet,
    FloorRaised,
    Forget,
    Forgotten,
    ListBallots,
    ListRegisters,
    MissedWrites,
    RaiseFloor,
    RecoveredRegisters,
    RecoverRegisters,
    RegisterDigests,
    RegistersTransferred,
    SetCutoff,
    TransferRegisters,
    Vote,
    Voted,
)
from dynamo_ray.core.messages.ranges import ClientRange, Range, Ranged, RangeDone
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    Compared,
    CompareLeaves,
    CompareSubtrees,
    Confirm,
    Confirmed,
    Copied,
    Copy,
    Enumerate,
    Enumerated,
    FetchBlock,
    FingerprintList,
    LeafDigests,
    ListFingerprints,
    MergeBlock,
    Offer,
    Offered,
    Reap,
    RestoreFetch,
    RestoreMerge,
    Scan,
    Scanned,
    SubtreeDigests,
    TransferCommitted,
)
from dynamo_ray.core.messages.watches import ClientPoll, Notices, Poll
from dynamo_ray.core.versions.expiry import KEEP_TTL, MAX_ENCODED_TTL

ID = b"i" * 16
PUT = ClientPut([b"k"], [b"v"], [b""], [ID], [0])
GET = ClientGet([b"k"])
EXACT = ClientExact(
    [b"k", b"k", b"l", b"m"],
    [int(kind) for kind in (Kind.PUT, Kind.GET, Kind.DELETE, Kind.ADD)],
    [b"v", None, None, b"-5"],
    [0, None, 2**63 - 1, None],
    [10, 0, 0, 0],
    [ID, b"", ID, ID],
    7,
    True,
)
MESSAGES: list[Any] = [
    AddKeys(b"log:", 3, bytes(24), bytes(32)),
    KeysAdded(b"\0\1"),
    ClientPoll(ID, 1, True, [b"k"], [3], [], []),
    Poll(ID, 2, False, [], [], [b"k"], [0]),
    Notices([b"k"], [3], 200, False),
    Mint([b"k"], [1], [None], [b"c"], [ID], [0], b"owner"),
    Merge([b"k"], [1], [b"s"], b"owner", True),
    Fetch([b"k"], [1]),
    Confirm([b"k"], [1], [ID], [None]),
    Reap([b"k", b"l"], [1, 1], [ID, ID], [None, b"w" * 30]),
    Minted([b"s", None], [b"c", None], [0, 3]),
    Merged(),
    Fetched([b"s", None], False),
    Confirmed([True, False]),
    Refused(Code.OVERLOADED, "busy"),
    Copy(1, b"after"),
    Scan(3, b"k"),
    Scanned([b"k"], 2000, True),
    Copied([b"k"], [b"s"], 200, True),
    Compare(1, ID),
    Compared(ID * 32, False),
    CompareSubtrees(1, [0, 31]),
    SubtreeDigests(ID * 64),
    Enumerate(1, [7, 1023], b"after"),
    Enumerated([b"k"], [ID], [117], True),
    CompareLeaves(1, 20, bytes(8)),
    LeafDigests(ID, 20, True),
    ListFingerprints(1, b"\0\1"),
    FingerprintList(ID),
    FetchBlock(1, b"\0\1", ID, b"after", False),
    RestoreFetch([b"k"], [1]),
    RestoreMerge([b"k"], [1], [b"state"], b"", True),
    MergeBlock([b"k"], [1], [b"state"]),
    Offer(1, 4, 2),
    Offered(b"token"),
    CommitTransfer(1, 4, 2, b"token"),
    TransferCommitted(),
    PUT,
    replace(PUT, put_ids=[ID + ID]),
    GET,
    ClientClocks([b"k"]),
    Fetch([b"k"], [1], only_clocks=True),
    Fetched([b"clock"], True, ID),
    PutDone([b"c", None], (Failure(1, Code.UNKNOWN, 2, 1, "why"),)),
    GetDone([b"s"], [b"seal"], True, (Failure(0, Code.UNAVAILABLE, 2, 1),)),
    PutDone([], []),
    GetDone([], [], False, []),
    EXACT,
    ExactDone([0, 1], [4, 5], [None, b"v"], [0, 9], 7, (Failure(1, Code.UNAVAILABLE, 2, 3),)),
    Operate([b"k"], [1], [Kind.PUT], [b"v"], [None], [0], [ID], 0, True),
    FetchExact([b"k"], [1]),
    FetchedExact([b"reading", None], [5, 0]),
    Vote([b"k"], [1], [b"lines"], [b"ballot"], [None], [b""], [b"known"]),
    Accept(b"following", [b"k"], [1], [b"ballot"], [b"content"], [None]),
    Accepted([0], [b"ids"], [b"promised"]),
    Voted([True], [b""], [b"promised"], [b"accepted"], [b"content"], [5], [b"floor"]),
    RecoverRegisters(1, b"lines", b"after"),
    RecoveredRegisters([b"k"], [b"register"], b"memory", b"", True),
    TransferRegisters(1, b"token", True, [b"k"], [None], b"memory"),
    RegistersTransferred(),
    Forget([b"k"], [1], [b"ballot"]),
    Forgotten(),
    ListBallots(1, b"lines", b"cutoff", b"after"),
    Ballots([b"k"], [b"ballot"], b"floor", True),
    CompareRegisters([1, 2], 1),
    RegisterDigests([bytes(8), None], [3, 0]),
    ListRegisters(1, b"\1", bytes(8), b"after"),
    MissedWrites([b"k"], [1], [b"ballot"], [90]),
    SetCutoff(1, b"lines", b"cutoff", b"floor", False),
    CutoffSet(),
    RaiseFloor(1 << 50),
    FloorRaised(),
    ClientTraced(41, [[b"k"], 0, False]),
    Traced(51, [[b"s"], [b"seal"], False, []], "{}"),
    Range(b"user:", b"user:7", 1000, True),
    Ranged([b"k"], [b"s"], True, [3]),
    ClientRange(b"user:", b"user:7", 1000, 2, True),
    RangeDone([b"k"], b"k", False, 2, 1, 30, 4),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_message_is_unchanged_after_encoding_and_decoding(message: Any) -> None:
    frame = msgpack.packb([message.KIND, *to_fields(message)])
    kind, *given = msgpack.unpackb(frame)
    empty = {name: [] for name in message.__match_args__ if getattr(message, name) == ()}
    assert from_fields(kind, given) in (message, replace(message, **empty))  # msgpack has no tuples


def test_per_key_overload_error_keeps_its_code() -> None:
    busy = Failure(1, Code.OVERLOADED, 2, 0, "busy")
    for done in (PutDone([b"c", None], (busy,)), GetDone([b"s", None], [b"", b""], False, (busy,))):
        fields = to_fields(done)
        assert fields[-1] == (busy,)
        assert from_fields(done.KIND, fields) == done


def test_message_types_have_distinct_numbers() -> None:
    assert {type(m) for m in MESSAGES} == {*_CLASSES, AddKeys, KeysAdded}
    assert len({type(m).KIND for m in MESSAGES}) == len(_CLASSES) + 2


@pytest.mark.parametrize("kind", [0, 99, None, "10", b"", [10], {}, 10.5])
def test_unknown_message_number_is_refused(kind: Any) -> None:
    with pytest.raises(BadMessageError):
        from_fields(kind, [])


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_decoder_refuses_a_message_with_too_many_fields(message: Any) -> None:
    with pytest.raises(BadMessageError):
        from_fields(message.KIND, [*to_fields(message), *9 * [0]])


def test_ttl_that_keeps_a_lifetime_has_the_number_that_the_protocol_gives() -> None:
    assert KEEP_TTL == 100 * 366 * 86_400_000 + 1


def test_retry_flag_is_encoded_only_if_it_is_set() -> None:
    mint = next(one for one in MESSAGES if type(one) is Mint)
    put_again = replace(PUT, options=RequestOptions(0, False, again=True))
    for message, again in ((mint, replace(mint, again=True)), (PUT, put_again)):
        assert to_fields(again) == (*to_fields(message), True)
        assert from_fields(message.KIND, to_fields(again)) == again != message


@pytest.mark.parametrize(
    "failures", [None, 7, [7], [[1]], [[0, 1, 2, 3, "", 5]]], ids=lambda failures: repr(failures)
)
def test_reply_with_a_malformed_list_of_failed_keys_is_refused(failures: Any) -> None:
    for fields in ([[b"c"], failures],):
        with pytest.raises(BadMessageError):
            from_fields(PutDone.KIND, fields)
    with pytest.raises(BadMessageError):
        from_fields(GetDone.KIND, [[b"c"], [b"s"], False, failures])


def test_fields_with_defaults_may_be_left_out() -> None:
    assert from_fields(PutDone.KIND, [[b"c"]]) == PutDone([b"c"])
    assert from_fields(Minted.KIND, [[b"s"], [b"c"]]) == Minted([b"s"], [b"c"])


BAD_PUTS: list[dict[str, Any]] = [
    {"keys": b"k"},
    {"keys": None},
    {"keys": ["k"]},
    {"keys": [b"k", b"l"]},
    {"keys": {b"k": 1}},
    {"values": ["v"]},
    {"values": []},
    {"values": None},
    {"contexts": [0]},
    {"contexts": [None]},
    {"put_ids": [ID + b"half a ticket"]},
    {"put_ids": [b"short"]},
    {"put_ids": [None]},
    {"put_ids": 5},
    {"ttls_ms": [-1]},
    {"ttls_ms": [MAX_ENCODED_TTL + 1]},
    {"ttls_ms": [1.5]},
    {"ttls_ms": [True]},
    {"ttls_ms": [None]},
    {"ttls_ms": 5},
]


@pytest.mark.parametrize("change", BAD_PUTS, ids=repr)
def test_a_put_with_one_wrong_field_is_refused(change: dict[str, Any]) -> None:
    with pytest.raises(BadMessageError):
        from_fields(ClientPut.KIND, to_fields(replace(PUT, **change)))


@pytest.mark.parametrize("keys", [1, [1], None])
def test_get_with_malformed_keys_is_refused(keys: Any) -> None:
    with pytest.raises(BadMessageError):
        from_fields(ClientGet.KIND, [keys, 0, False])


@pytest.mark.parametrize("message", [PUT, GET], ids=["put", "get"])
@pytest.mark.parametrize(
    "options",
    [
        *([quorum, False] for quorum in (-1, 2**31, None, True, "2", 1.5, float("nan"))),
        *([0, strict] for strict in ("yes", None, 2, 0)),
        *([0, False, again] for again in (None, 1)),
        [0],
        [],
    ],
    ids=repr,
)
def test_a_request_with_one_wrong_option_is_refused(message: Any, options: list[Any]) -> None:
    columns = to_fields(message)[:-2]
    from_fields(message.KIND, [*columns, 0, False])
    with pytest.raises(BadMessageError):
        from_fields(message.KIND, [*columns, *options])


_plain = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 2**40) | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=2),
    max_leaves=8,
)
_near = st.one_of(_plain, st.sampled_from([[b"k"], [ID], [0], [None], 0, False, 1000]))


@pytest.mark.extended
@given(st.sampled_from([40, 41, 49]), st.lists(_near, max_size=9))
def test_malformed_client_request_raises_only_bad_message_error(
    kind: int, given: list[Any]
) -> None:
    try:
        message = from_fields(kind, given)
    except BadMessageError:
        return
    assert all(type(key) is bytes for key in message.keys)
    assert type(message.options.strict) is bool


@pytest.mark.extended
@given(_plain, st.lists(_plain, max_size=5))
def test_malformed_message_raises_only_bad_message_error(kind: Any, given: list[Any]) -> None:
    try:
        from_fields(kind, given)
    except BadMessageError:
        return


@pytest.mark.parametrize(
    "wrong",
    [
        {"keys": [b"k"]},
        {"keys": "four"},
        {"kinds": [1, 0, 2, 5]},
        {"kinds": [Kind.RESTORE.value, 0, 2, 3]},
        {"kinds": [True, 0, 2, 3]},
        {"values": [b"v", b"v", None, b"-5"]},
        {"values": [b"v", None, b"v", b"-5"]},
        {"values": [None, None, None, b"-5"]},
        {"values": [b"v", None, None, b"1" * 20]},
        {"values": [b"v", None, None, b"-"]},
        {"values": [b"v", None, None, b"1.5"]},
        {"conditions": [0, None, 2**63, None]},
        {"conditions": [-1, None, 0, None]},
        {"conditions": [b"", None, 0, None]},
        {"ttls_ms": [-1, 0, 0, 0]},
        {"ttls_ms": [KEEP_TTL + 1, 0, 0, 0]},
        {"ttls_ms": [KEEP_TTL, -1, 0, 0]},
        {"ids": [ID, ID, ID, ID]},
        {"ids": [b"", b"", ID, ID]},
        {"ids": [ID[1:], b"", ID, ID]},
        {"again": 1},
        {"again": None},
    ],
    ids=repr,
)
def test_invalid_linearizable_request_is_refused_whole(wrong: dict[str, Any]) -> None:
    assert from_fields(EXACT.KIND, to_fields(EXACT)) == EXACT
    with pytest.raises(BadMessageError):
        from_fields(EXACT.KIND, to_fields(replace(EXACT, **wrong)))
