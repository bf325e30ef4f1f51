"""Tests of the client for exact keys, against the function with which owners apply operations."""

import pytest

from dynamo_ray.core.client import exact
from dynamo_ray.core.client.exact import (
    ExactClient,
    ExactWrite,
    read_request,
)
from dynamo_ray.core.client.ids import IdGenerator
from dynamo_ray.core.exact.content import ENTRY, Content, ExactOperation, apply, is_ahead, pruned
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind
from dynamo_ray.core.messages.messages import Code, Failure, Refused

ME, NOW, HOUR = b"12345", 1_800_000_000_000, 3_600_000
ADD = ExactWrite(b"n", b"1", Kind.ADD)


class Owner:
    """The only owner of one counter. Its clock shows `now_ms`, and it refuses much older ids."""

    def __init__(self, now_ms: int = NOW) -> None:
        self.now_ms = now_ms
        self.content = Content(forgotten=(now_ms - 60_000).to_bytes(8) + bytes(8))

    def run(self, request: ClientExact) -> ExactDone:
        from_fields(request.KIND, to_fields(request))
        columns = request.kinds, request.values, request.conditions, request.ttls_ms, request.ids
        (row,) = zip(*columns, strict=True)
        content, result = apply(self.content, ExactOperation(*row, request.settled_ms))
        if result[0] is None or is_ahead(request.ids[0], self.now_ms):
            return ExactDone([0], [0], [None], [0], self.now_ms, [Failure(0, Code.EXPIRED, 0, 0)])
        self.content = pruned(content)
        return ExactDone([result[0]], [result.version], [result.value], [0], self.now_ms)


def add(client: ExactClient, owner: Owner, wall_ms: int, is_corrected=False) -> bytes | None:
    """Add 1 with a new id. Return the sum, or None if the id was refused."""
    client.on_time(wall_ms)
    request = client.start([ADD], wall_ms, is_corrected)
    reply = owner.run(request)
    client.finish(request.ids, reply, wall_ms)
    return reply.values[0]


def test_write_whose_reply_is_lost_is_not_repeated_with_a_new_id() -> None:
    for code in (Code.UNKNOWN, Code.TOO_LONG):
        assert exact.may_retry(code, is_write=False) and not exact.may_retry(code, is_write=True)
    retried = {code for code in Code if exact.may_retry(code, is_write=True)}
    assert retried == {Code.OVERLOADED, Code.EXPIRED, Code.NOT_READY, Code.OTHER_EPOCH}


def test_resent_increment_returns_its_original_result_even_after_later_increments() -> None:
    client, owner = ExactClient(ME), Owner()
    columns = *zip(ADD), client.begin(1, NOW)
    owner.run(client.request(columns))
    assert [add(client, owner, NOW + ms) for ms in (5, 10)] == [b"2", b"3"]
    resent = client.request(columns, again=True)
    assert resent.again and owner.run(resent).values == [b"1"]
    assert owner.content.value == b"3"


def test_replica_forgets_ids_of_finished_writes_and_refuses_their_late_duplicates() -> None:
    client, owner = ExactClient(ME), Owner()
    first = client.start([ADD], NOW)
    owner.run(first)
    client.finish(first.ids, Refused(Code.UNKNOWN, ""), NOW)
    assert add(client, owner, NOW + 5) == b"2"
    assert len(owner.content.done) == ENTRY.size
    assert owner.run(first).failures and owner.content.value == b"2"


def test_client_with_a_wrong_clock_succeeds_at_its_second_attempt() -> None:
    for wall_ms in (NOW - HOUR, NOW + 48 * HOUR):
        for own in (False, True):
            client, owner = ExactClient(ME, keeps_own_time=own), Owner()
            assert [add(client, owner, wall_ms, is_corrected=own) for _ in "12"] == [None, b"1"]


def test_client_can_be_configured_to_timestamp_new_writes_without_correcting_clock_skew() -> None:
    client, ahead = ExactClient(ME, keeps_own_time=True), Owner(NOW + HOUR)
    assert add(client, ahead, NOW) is None
    assert add(client, ahead, NOW, is_corrected=True) == b"1"
    assert client.begin(1, NOW)[0][:8] == NOW.to_bytes(8)


def test_rejected_write_does_not_reset_the_clients_estimate_of_clock_skew() -> None:
    client, ahead = ExactClient(ME, keeps_own_time=True), Owner(NOW + 20 * HOUR)
    add(client, ahead, NOW)
    assert add(client, ahead, NOW, is_corrected=True) == b"1"
    assert add(client, Owner(NOW + HOUR), NOW) is None
    assert add(client, ahead, NOW, is_corrected=True) == b"2"


def test_ids_stay_unique_if_the_clock_is_set_back_to_the_same_time_twice() -> None:
    client, owner = ExactClient(ME, keeps_own_time=True), Owner()
    sums = [add(client, owner, NOW + ms) for ms in (0, 5000, 0, 5000, 0)]
    assert sums == [b"1", b"2", b"3", b"4", b"5"]
    assert client.begin(1, NOW)[0][:8] == NOW.to_bytes(8)


def test_client_still_tracks_a_write_as_pending_after_its_clock_is_set_back() -> None:
    client = ExactClient(ME, keeps_own_time=True)
    earlier = client.start([ADD], NOW)
    client.on_time(NOW + 5000)
    client.on_time(NOW)
    client.start([ADD], NOW)
    client.finish(earlier.ids, Refused(Code.UNKNOWN, ""), NOW)
    assert client.start([ADD], NOW + 5).settled_ms == NOW


BROKEN_RULES = {
    "ids of an earlier client id end those of the current one": (
        (IdGenerator, "has_made", lambda *_: True),
        test_client_still_tracks_a_write_as_pending_after_its_clock_is_set_back,
    ),
    "unknown outcomes are retried": (
        (exact, "may_retry", lambda code, is_write: True),
        test_write_whose_reply_is_lost_is_not_repeated_with_a_new_id,
    ),
    "open ids are reported as ended": (
        (IdGenerator, "settled_ms", property(lambda self: self._latest_ms)),
        test_resent_increment_returns_its_original_result_even_after_later_increments,
    ),
    "ids never end": (
        (ExactClient, "end", lambda *_: None),
        test_replica_forgets_ids_of_finished_writes_and_refuses_their_late_duplicates,
    ),
    "refused ids do not correct the clock": (
        (exact, "is_id_refused", lambda failure: False),
        test_client_with_a_wrong_clock_succeeds_at_its_second_attempt,
    ),
    "any refusal sets the corrected time back": (
        (ExactClient, "on_reply", lambda c, done, ms, _: c._corrected.learn(done.clock, ms, True)),
        test_rejected_write_does_not_reset_the_clients_estimate_of_clock_skew,
    ),
    "the client id stays when the clock is set back": (
        (exact, "IdGenerator", lambda _: IdGenerator(ME)),
        test_ids_stay_unique_if_the_clock_is_set_back_to_the_same_time_twice,
    ),
}


@pytest.mark.parametrize("name", BROKEN_RULES)
def test_each_bug_injected_into_the_client_is_caught_by_a_test(name, monkeypatch) -> None:
    patch, test = BROKEN_RULES[name]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError):
        test()


def test_requests_have_their_fields_in_wire_order() -> None:
    assert to_fields(read_request([b"k"])) == ([b"k"], [0], [None], [None], [0], [b""], 0, False)
    for reports_ended, settled_ms in ((True, NOW), (False, 0)):
        client = ExactClient(ME, reports_ended=reports_ended)
        *columns, _, settled, _ = to_fields(client.start([ExactWrite(b"k", b"v", 1, 7, 9)], NOW))
        assert ([*zip(*columns, strict=True)], settled) == ([(b"k", 1, b"v", 7, 9)], settled_ms)
