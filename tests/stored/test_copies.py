"""Tests that copies of CLUSTER.json stay readable. `copies/` has those of two machines."""

from pathlib import Path

from dynamo_ray.cluster.directory import from_copy, read_stored, saved_in
from dynamo_ray.core.secret_shares import combine, masked, secret_id, share_of
from dynamo_ray.profiles.copies import read_copy

FOLDER, SECRET = Path(__file__).parent / "copies", bytes(range(32))


def test_stored_copies_give_the_settings_and_the_secret() -> None:
    a, b = read_copy(FOLDER / "a"), read_copy(FOLDER / "b")
    assert a and b
    stored, [wanted] = from_copy(FOLDER, a.content), a.content["secret_ids"]
    assert (stored.spread, stored.follow_machines, stored.ports) == (True, 120, "7400-7499")
    shares = {one.machine: int(one.shares[wanted], 16) for one in (a, b)}
    assert combine(wanted, shares) == SECRET
    assert shares["a"] == share_of(SECRET, "a")  # so they also combine with new shares


def test_encryption_of_shares_stays_the_same() -> None:
    assert masked(0, b"token", "id", "a") % 2**64 == 11919048109617271209


def test_stored_copy_knows_that_the_file_beside_it_has_a_revoked_secret() -> None:
    """In `retired/`, the secret was replaced, and then CLUSTER.json came back from a backup."""
    folder = FOLDER.with_name("retired")
    assert read_stored(folder).secrets == [SECRET]
    saved = saved_in(folder)
    assert not saved.is_file and saved.content["secret_ids"] == [secret_id(bytes(range(32, 64)))]
