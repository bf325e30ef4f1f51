"""A backup is private, has a table's column types, and has no value that had expired."""

import os
import stat

import pytest

from dynamo_ray.admin import backup as backups
from dynamo_ray.client.results import CONCURRENT
from tests.admin.simulated_sites import site

pytestmark = pytest.mark.extended


def test_expired_values_are_in_no_file_and_bring_no_older_value_back(tmp_path):
    with site(1) as old:
        client = old.worker.client
        old.call(client.put_many(dict.fromkeys(["replaced", "beside"], b"lasting")))
        older = old.back_up(tmp_path / "older")
        old.call(old.exact.put("lease", b"secret", ttl_s=100))
        old.wait(98)
        for key in "alone", "replaced":
            old.call(client.put(key, b"secret", ttl_s=2))
        old.call(client.put("beside", b"secret", ttl_s=2, context=CONCURRENT))
        old.call(client.shared_set("set", ttl_s=2).add("secret"))
        old.wait(2.5)
        assert old.get("lease").found  # within the margin for clock drift
        newer = old.back_up(tmp_path / "newer")
    assert not [x for x in (tmp_path / "newer").glob("*/*") if b"secret" in x.read_bytes()]
    for saved in [newer], [older, newer]:
        with site(2, after_s=110) as new:
            for one in saved:
                new.restore(one, overwrite=one is not saved[0])
            found = new.call(new.worker.client.get_many(["alone", "replaced", "beside"]))
            assert [one.values for one in found.values()] == [(), (), (b"lasting",)]


def test_column_types_are_read_after_the_rows(tmp_path, monkeypatch):
    write = backups._BackupWriter._write_ordinary

    async def beside_a_writer(writer, partition):
        if partition:  # the last one
            await old.exact.put_many(dict.fromkeys(records, b"types"))
        await write(writer, partition)

    records = [f"dynamo-ray:columns:{number}:" for number in range(8)]
    monkeypatch.setattr(backups, "CONCURRENCY", 1)
    monkeypatch.setattr(backups._BackupWriter, "_write_ordinary", beside_a_writer)
    with site(1) as old:
        assert old.back_up(tmp_path)[1].exact_keys == len(records)


def test_only_the_owner_can_read_a_backup(tmp_path):
    before = os.umask(0)
    try:
        with site(1) as old:
            old.call(old.exact.put("k", b"v"))
            old.call(old.worker.client.put("k", b"v"))
            old.back_up(tmp_path / "new")
    finally:
        os.umask(before)
    modes = [stat.S_IMODE(one.stat().st_mode) for one in tmp_path.rglob("*")]
    assert sorted(modes) == [0o600] * 3 + [0o700] * 2
