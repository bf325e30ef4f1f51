"""A backup is private, has a table's column types, and has no value that had expired."""

import asyncio
import json
import os
import stat

import pytest

from dynamo_ray.add_ons.crdt.encoding import encode
from dynamo_ray.add_ons.crdt.logic.value import Kind, Part, Value
from dynamo_ray.admin import backup as backups
from dynamo_ray.client.ranges import ScanCursor
from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import BackupError, OperationTimeoutError
from tests.admin import exact_backups
from tests.admin.simulated_sites import site
from tests.support.loopback import Loopback, run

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


def types(**columns):
    return json.dumps({"format": 1, "columns": columns}).encode()


@pytest.mark.parametrize(
    ("later", "saved"),
    [
        (None, types(at=["date32"])),
        (types(name=["string"]), types(at=["date32"], name=["string"])),
        (types(at=["binary"]), None),
    ],
)
def test_table_that_is_dropped_meanwhile_keeps_its_types(tmp_path, monkeypatch, later, saved):
    write, key = backups._BackupWriter._write_ordinary, "dynamo-ray:columns:t:"

    async def then_drop(writer, partition):
        await write(writer, partition)
        await (old.exact.put(key, later) if later else old.exact.delete(key))

    monkeypatch.setattr(backups._BackupWriter, "_write_ordinary", then_drop)
    with site(1) as old:
        old.call(old.exact.put(key, types(at=["date32"])))
        if saved is None:
            with pytest.raises(BackupError, match="types of the table 't:' changed"):
                old.back_up(tmp_path)
            return
        made = old.back_up(tmp_path)
    with site(2) as new:
        new.restore(made)
        assert new.get(key).value == saved


def test_expired_sibling_of_a_shared_value_is_saved_as_its_removals(tmp_path):
    def sibling(seen, entries):
        return encode(Value(Kind.SET, {bytes(30): Part(((0, seen),), entries)}))

    def items(one):
        return one.call(one.worker.client.shared_set("s").read())

    with site(1) as old:
        put = old.worker.client.put
        old.call(put("s", sibling(3, {0: "removed", 1: "both", 2: "removed too"})))
        old.call(put("s", sibling(4, {1: "both", 3: "secret"}), ttl_s=2, context=CONCURRENT))
        old.wait(3)
        before, saved = items(old), old.back_up(tmp_path)
        assert not old.restore(saved).shared.restored and items(old) == before
    assert not [x for x in tmp_path.glob("*/*") if b"secret" in x.read_bytes()]
    for options in {}, {"overwrite": True}, {"only_missing": True}:
        with site(2, after_s=10) as new:
            new.restore(saved, **options)
            new.wait(300)
            assert items(new) == {"both"}
            new.call(new.worker.client.shared_set("s").add("new"))
            assert items(new) == {"both", "new"}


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


def test_backup_of_a_table_outlasts_a_slow_listing(tmp_path, monkeypatch):
    keys, delays = ScanCursor.keys, [1.5, 1.5]

    async def slow(*arguments):
        if delays:
            await asyncio.sleep(delays.pop())
            raise OperationTimeoutError(2, 1, False)
        return await keys(*arguments)

    async def scenario():
        async with Loopback(tmp_path / "a", 3, 1, Settings(partitions=4)) as cluster:
            client = await cluster.connect(timeout_s=20)
            await client.exact.put("dynamo-ray:columns:t:", b'{"format": 1, "columns": {}}')
            monkeypatch.setattr(ScanCursor, "keys", slow)
            await exact_backups.back_up(cluster, client, tmp_path / "b")
            assert not delays

    run(scenario())
