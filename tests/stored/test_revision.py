"""`revision/` is the backup of a cluster whose settings had changed twice. It has the key `k`."""

from pathlib import Path

from dynamo_ray.admin.backup import opened, verify


def test_stored_backup_says_how_often_the_settings_had_changed() -> None:
    folder, backup = opened(str(Path(__file__).parent / "revision"))
    assert (backup.revision, backup.counts.keys) == (2, 1)
    assert not verify(folder, backup, lambda *_: None)
