"""Tests of the protocols that members publish, and of when a new message may be sent."""

from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.protocols import FIRST_REVISION, all_speak, published_protocol
from dynamo_ray.core.release import PROTOCOL


def record(name, protocol, role=NODE_ROLE, run=b"1" * 14, host="127.0.0.1"):
    return MemberRecord(run, protocol << 32, name.encode() * 4, role, name, host, 1)


def test_member_publishes_this_protocol_also_after_its_record_has_changed():
    for revision in FIRST_REVISION, FIRST_REVISION + 1:
        published = MemberRecord(b"1" * 14, revision, b"a" * 8, NODE_ROLE, "n1", "127.0.0.1", 1)
        assert published_protocol(published) == PROTOCOL


def test_all_speak_a_protocol_once_the_last_node_and_coordinator_have_restarted_with_it():
    view = View().with_records(
        [record("n1", 21), record("n2", 20), record("c1", 20, COORDINATOR_ROLE)]
    )
    assert all_speak(20, view) and not all_speak(21, view)
    view = view.with_records([record("n2", 21, run=b"2" * 14)])
    assert not all_speak(21, view)
    view = view.with_records([record("c1", 21, COORDINATOR_ROLE, b"2" * 14)])
    assert all_speak(21, view) and not all_speak(22, view)
    assert not all_speak(21, view.with_records([record("n2", 20, run=b"3" * 14)])), "a rollback"


def test_departed_coordinator_holds_nothing_up_and_an_empty_view_proves_nothing():
    departed = record("c1", 20, COORDINATOR_ROLE, host="")
    assert all_speak(21, View().with_records([record("n1", 21), departed]))
    assert not all_speak(21, View())
