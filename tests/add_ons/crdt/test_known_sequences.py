"""Sequences of changes that once broke the replicated data types of Riak and Akka.

Those of riak 415, riak 483, riak_kv 50 and yokozuna 423 need a cluster: see test_requests.py.
"""

from itertools import permutations

from dynamo_ray.add_ons.crdt.logic import policy
from dynamo_ray.add_ons.crdt.payloads import merged_payload, shared_contents
from tests.add_ons.crdt.model import Call, Copies


def test_item_that_both_sides_removed_does_not_come_back(copies, either_way):
    """riak_dt PR 82: each side removes its own addition, after a third copy took one of them."""
    copies.run(copies.set.add("z"), 0)
    copies.copy(0, 2)
    copies.run(copies.set.discard("z"), 0)
    copies.run(copies.set.add("z"), 1)
    copies.copy(1, 0)
    copies.run(copies.set.discard("z"), 1)
    copies.copy(2, 1)
    assert copies.shows(0) == copies.shows(1) == {"z"}
    for order in permutations(range(3)):
        assert copies.shows(*order) == set()


def test_removal_of_a_nested_set_keeps_only_concurrently_added_items(copies, either_way):
    """riak_dt 92 and PR 93: a removed field came back with its old items."""
    copies.run(copies.dict.set("tags").update(["old", "older"]))
    copies.converge()
    copies.run(copies.dict.discard("tags"), 0)
    copies.run(copies.dict.set("tags").add("new"), 1)
    assert copies.shows(0, 1) == copies.shows(1, 2, 0) == {"tags": {"new"}}


def test_field_that_is_removed_and_added_again_starts_empty(copies, either_way):
    """riak_dt 98: a field could not start anew while another copy had its old content."""
    copies.run(copies.dict.set("tags").add("old"))
    copies.converge()
    copies.run(copies.dict.set("tags").add("concurrent"), 1)
    copies.run(copies.dict.discard("tags"), 0)
    copies.run(copies.dict.set("tags").add("new"), 0)
    assert copies.shows(0, 2) == {"tags": {"new"}}
    assert copies.shows(0, 1) == {"tags": {"new", "concurrent"}}


def test_assignment_wins_over_a_removal_that_has_not_read_it(copies, either_way):
    """riak_kv PR 761: an update was lost against a removal at the same node."""
    copies.run(copies.dict.update(city="Paris"))
    removal = Call(copies.dict.discard("city"))
    copies.step(removal, 0)
    copies.run(copies.dict.update(city="Oslo"))
    copies.finish(removal, 0)
    assert copies.shows(0) == {"city": "Oslo"}


def shown_after(changes, monkeypatch):
    """Return what the small changes show in every order, having checked that compactions agree."""
    whole, small = Copies(), Copies()
    monkeypatch.setattr(policy, "COMPACTION_PERIOD", 1)
    for change in changes(whole.dict):
        whole.run(change)
    monkeypatch.setattr(policy, "COMPACTION_PERIOD", 1 << 30)
    monkeypatch.setattr(policy, "SMALL_BYTES", -1)
    for change in changes(small.dict):
        small.run(change)
    assert len(whole.versions(0)) == 1 and len(small.versions(0)) > 2
    for first, second, *rest in permutations(small.get(0).values):
        grouped = merged_payload([merged_payload(rest), merged_payload([first, second])])
        assert shared_contents(grouped) == whole.shows(0)
    return whole.shows(0)


def test_deltas_that_remove_and_refill_a_field_merge_correctly_in_any_order(monkeypatch):
    """akka-core 22648, 22631 and 22606: merged changes of a map differed from merged states."""

    def changes(shared):
        tags = shared.set("b")
        return [tags.add("B"), shared.discard("b"), tags.add("B2"), shared.set("c").add("C")]

    assert shown_after(changes, monkeypatch) == {"b": {"B2"}, "c": {"C"}}


def test_overwriting_and_editing_a_set_nested_in_a_dict_converges_in_any_merge_order(monkeypatch):
    """The same reports, for a field that is assigned, emptied and added to."""

    def changes(shared):
        tags = shared.set("b")
        return [tags.add("B"), shared.update(b={"B1", "B2"}), tags.discard("B1"), tags.add("B3")]

    assert shown_after(changes, monkeypatch) == {"b": {"B2", "B3"}}
