"""Tests that coordinators of different releases can read each other's journal."""

from dynamo_ray.core.autoscaling.journal import Ending, Journal, journal_from

JOURNAL = Journal(3, "c1", ending=Ending(b"old", "n2", b"new", "n2 is lost"), replacement=b"last")
STORED = {
    "version": 3,
    "leader": "c1",
    "starting": (),
    "emptying": {},
    "ending": {"node": b"old", "name": "n2", "heir": b"new", "text": "n2 is lost"},
    "heir": b"last",
    "must_balance": False,
    "done": (),
    "waiting": (),
}


def test_journal_is_stored_with_the_field_names_of_earlier_releases():
    assert JOURNAL.to_dict() == STORED | {"spares": (), "added_at": 0}
    assert journal_from(STORED) == JOURNAL


def test_unknown_fields_of_a_stored_journal_are_ignored():
    later = {**STORED, "unknown": 1, "ending": {**STORED["ending"], "unknown": 2}}
    assert journal_from(later) == JOURNAL
