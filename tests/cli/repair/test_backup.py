"""Tests of `backup create`, `list`, `verify` and `restore`, with one round trip on real actors."""

import asyncio
import signal
import threading
from pathlib import Path
from typing import Any

import pytest

import cli.repair.backup
from dynamo_ray import BackupNotFoundError, BadRequestError, Cluster
from dynamo_ray.actors.ray_cluster.local_ray import _pids_of
from dynamo_ray.admin.restore import ClusterInternals
from dynamo_ray.admin.restore_report import RestoreCounts
from dynamo_ray.cluster.connecting.by_address import client_at
from dynamo_ray.cluster.maintenance.backups import _run_interruptibly
from dynamo_ray.profiles.files import load_profile
from tests.cli.conftest import Command
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

PARTITIONS = 16  # of the shared cluster; a dump or backup reads each one


@pytest.fixture
def inside(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A function that gives the backup commands a loopback cluster's secret, in place of Ray."""

    def give(name: str, threaded: Threaded) -> None:
        cluster = threaded.cluster
        found = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
        monkeypatch.setattr(cli.repair.backup, "internals_of", {name: found}.__getitem__)

    return give


def test_backup_create_verify_and_restore_round_trip(
    dr: Command, fragile: Threaded, tmp_path: Path, inside: Any
) -> None:
    inside("fragile", fragile)
    place = str(tmp_path / "backups")
    for i in range(5):
        assert dr("put", f"k{i}", f"v{i}").code == 0
    assert dr("delete", "k4").code == 0 and dr("get", "k4").code == 3
    created = dr("backup", "create", place)
    assert created.code == 0 and "backed up 5 keys, 4 values, 1 tombstones" in created.err
    where = created.out.decode().strip()
    assert Path(where).parent == Path(place)

    assert Path(where).name in (listed := dr("backup", "list", place).out.decode())
    assert "whole" in listed and "loopback" in listed
    [one] = dr("backup", "list", place, "--json").json["backups"]
    assert (one["state"], one["keys"], one["origin"]["cluster"]) == ("whole", 5, "loopback")
    assert dr("backup", "verify", where).code == 0
    assert dr("backup", "verify", where, "--json").json["damaged"] == {}

    assert dr("put", "k0", "newer").code == 0
    compared = dr("backup", "restore", where, "--dry-run", "--json")
    assert compared.code == 0 and compared.json["dry_run"]
    assert compared.json["comparison"] == {
        "new": 0,
        "newer_in_backup": 0,
        "concurrent": 0,
        "covered": 5,
    }
    asked = dr("backup", "restore", where)
    assert asked.code == 2 and "--yes" in asked.err
    done = dr("backup", "restore", where, "fragile", "--yes", "--json")
    assert done.code == 0 and (done.json["keys"], done.json["behind"]) == (5, [])
    assert dr("get", "k0").out == b"newer" and dr("get", "k4").code == 3


def test_restore_keeps_and_reports_later_changes_unless_overwrite_is_given(
    dr: Command, fragile: Threaded, tmp_path: Path, inside: Any
) -> None:
    inside("fragile", fragile)
    for key in ("p:1", "p:7", "q:1"):
        dr("put", key, "good")
    where = dr("backup", "create", str(tmp_path)).out.decode().strip()
    dr("delete", "p:1")
    for key in ("p:7", "p:8", "q:1"):
        dr("put", key, "oops")

    compared = dr("backup", "restore", where, "--dry-run")
    assert "keys: 1 deleted since and to stay deleted, 2 to keep a newer value" in compared.err
    merged = dr("backup", "restore", where, "--yes", "--json")
    assert "keys: 1 deleted since and still deleted, 2 left with a newer value" in merged.err
    assert (merged.json["not_restored"], merged.json["ordinary"]["stay_deleted"]) == (3, 1)
    assert all("--overwrite" in text for text in (compared.err, merged.err, merged.json["advice"]))
    assert merged.code == 0 and "restored" not in merged.err

    undo = ("backup", "restore", where, "--overwrite", "--prefix")
    asked = dr(*undo, "p:")
    assert asked.code == 2 and "later changes to the backup's keys are lost" in asked.err
    assert "1 to restore, 1 to overwrite, 1 not in the backup" in dr(*undo, "p:", "--dry-run").err
    assert (dr(*undo, "", "--yes").code, dr(*undo, "typo", "--yes").code) == (2, 3)
    assert dr("get", "p:7").out == b"oops"
    assert "--only-missing" in merged.err and dr(*undo, "p:", "--only-missing", "--yes").code == 2
    done = dr("backup", "restore", where, "--only-missing", "--yes")
    assert done.code == 0 and "keys: 1 restored, 2 left with a newer value" in done.err
    assert (dr("get", "p:1").out, dr("get", "p:7").out) == (b"good", b"oops")
    done = dr(*undo, "p:", "--yes", "--json")
    assert (done.code, done.json["not_restored"], done.json["advice"]) == (0, 0, "")
    values = [dr("get", key).out for key in ("p:1", "p:7", "p:8", "q:1")]
    assert values == [b"good", b"good", b"oops", b"oops"]


def test_a_cluster_handle_backs_up_and_restores(
    fragile: Threaded, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    loopback = fragile.cluster
    found = ClusterInternals(loopback.config, loopback.view(), loopback.secrets)
    monkeypatch.setattr("dynamo_ray.cluster.handle.internals", lambda name: found)
    cluster = Cluster(loopback.config, fragile.address, loopback.token)
    with cluster.connect(timeout_s=20) as client:
        client.put("k", b"good")
        where = cluster.backup(tmp_path, exact=False)
        client.put("k", b"oops")
        assert cluster.restore(where).ordinary == RestoreCounts(keep_newer=1)
        assert "overwrite=True" in caplog.text
        assert cluster.restore(Path(where), overwrite=True, dry_run=True).ordinary.overwritten == 1
        with pytest.raises(BackupNotFoundError, match="begins with"):
            cluster.restore(where, overwrite=True, prefix="typo")
        for wrong in ({"overwrite": "no"}, {"prefix": None}):
            with pytest.raises(TypeError):
                cluster.restore(where, **wrong)  # type: ignore[arg-type]
        assert client.get("k").value == b"oops"
        assert not cluster.restore(where, overwrite=True, prefix="k").not_restored
        assert client.get("k").value == b"good"
        client.delete("k")
        with pytest.raises(BadRequestError, match="one of the two"):
            cluster.restore(where, overwrite=True, only_missing=True)
        assert cluster.restore(where, only_missing=True).ordinary == RestoreCounts(restored=1)
        caplog.clear()
        assert cluster.restore(where).lacking and "made without exact keys" in caplog.text
        client.exact.put_many({"langgraph/head/t1": b"", "langgraph/head/t10": b""})
        cluster.restore(cluster.backup(tmp_path), prefix="langgraph/head/t1", dry_run=True)
        assert "use the prefix 'langgraph/head/t1/'" in caplog.text


def test_restore_lists_the_keys_matching_a_prefix_and_warns_if_the_backup_is_partial(
    dr: Command, fragile: Threaded, tmp_path: Path, inside: Any
) -> None:
    inside("fragile", fragile)
    one, other = "langgraph/head/t1", "langgraph/head/t10"
    dr("put", "k", "good")
    for key in (one, other):
        dr("put", "--exact", key, "good")
    whole, partial = (
        dr("backup", "create", str(tmp_path), *options).out.decode().strip()
        for options in ((), ("--no-exact",))
    )
    for key in (one, other):
        dr("put", "--exact", key, "oops")

    done = dr("backup", "restore", partial, "--overwrite", "--yes", "--json")
    assert "made without exact keys, so" in done.err and done.json["advice"] == done.json["lacking"]
    assert not any(line.startswith("restored") for line in done.err.splitlines())

    undo = ("backup", "restore", whole, "--overwrite", "--prefix")
    asked = dr(*undo, one)
    assert asked.code == 2 and f"2 of the backup's keys: '{one}', '{other}'" in asked.err
    assert f"use the prefix '{one}/'" in asked.err
    done = dr(*undo, f"{one}/", "--yes")
    assert done.code == 0 and f"1 of the backup's keys: '{one}'\n" in done.err
    assert [dr("get", "--exact", key).out for key in (one, other)] == [b"good", b"oops"]


def test_ctrl_c_cancels_a_restore_that_was_started_through_the_python_api() -> None:
    cancelled = []

    async def work() -> None:
        try:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            cancelled.append(True)
            raise

    with pytest.raises(KeyboardInterrupt):
        _run_interruptibly(work())
    assert cancelled


def test_backup_commands_report_down_nodes_and_damaged_files(
    dr: Command, fragile: Threaded, tmp_path: Path, inside: Any, monkeypatch, caplog
) -> None:
    monkeypatch.setattr("dynamo_ray.admin.restore.RETRY_FOR_S", 0.1)
    inside("fragile", fragile)
    place = tmp_path / "backups"
    for i in range(40):
        dr("put", f"k{i}", "v")
    created = dr("backup", "create", str(place), "--json").json
    where = place / created["name"]
    fragile.run(fragile.cluster.kill_node("n1"))
    again = dr("backup", "create", str(place))
    assert again.code == 0 and "not all data of n1 was read" in caplog.text
    done = dr("backup", "restore", str(where), "--yes")
    assert done.code == 9 and "n1 did not accept all restored copies" in done.err
    fragile.run(fragile.cluster.kill_node("n2"))
    assert dr("backup", "create", str(place)).code == 4
    assert dr("backup", "restore", str(where), "--yes").code == 4
    states = sorted(
        one["state"] for one in dr("backup", "list", str(place), "--json").json["backups"]
    )
    assert states == ["unfinished", "whole", "whole"]

    file = sorted(where.glob("p*.arrow"))[0]
    file.write_bytes(file.read_bytes()[:-1])
    found = dr("backup", "verify", str(where))
    assert found.code == 9 and file.name in found.err
    assert dr("backup", "restore", str(where), "--yes").code == 8
    (where / "MANIFEST").unlink()
    assert dr("backup", "restore", str(where), "--yes").code == 8
    assert dr("backup", "verify", str(place / "carts-20260101T000000Z")).code == 3
    assert dr("backup", "list", str(tmp_path / "nowhere")).code == 3


@pytest.mark.ray
@pytest.mark.slow
def test_backup_restores_into_cluster_of_different_size(
    dr: Command,
    dr_in_a_process: Command,
    real_cluster: Cluster,
    tmp_path: Path,
) -> None:
    """A backup of five nodes restores into three nodes with a different number of partitions."""
    with real_cluster.connect() as client:
        client.put("backed up", b"book")
    way = ("--address", real_cluster.addresses[0], "--token", real_cluster.token)
    created = dr("backup", "create", str(tmp_path / "backups"), *way, "--json").json
    where = str(tmp_path / "backups" / created["name"])
    shape = ("--nodes", "3", "--coordinators", "1", "--partitions", "64")
    try:
        started = dr_in_a_process("start", "new", *shape, "--yes")
        assert started.code == 0, started.err
        assert (profile := load_profile("new")) is not None
        assert _pids_of(profile.ray["temp_dir"])
        restored = dr_in_a_process("backup", "restore", where, "new", "--yes", "--json")
        assert restored.code == 0, restored.err
        assert (restored.json["keys"], restored.json["behind"]) == (created["keys"], [])
        assert dr("get", "-c", "new", "backed up").out == b"book"
    finally:
        ended = dr_in_a_process("stop", "new", "--yes")
    assert ended.code == 0, ended.err
    assert not _pids_of(profile.ray["temp_dir"])


def test_restore_of_one_key_shows_and_changes_only_that_key(
    dr: Command, fragile: Threaded, tmp_path: Path, inside: Any
) -> None:
    def values(*options: str) -> list[bytes]:
        return [dr("get", key, *options).out for key in ("p:", "p:7", "p:70")]

    def put_all(value: str) -> None:
        for key in "p:", "p:7", "p:70", "p:gone":
            for options in (), ("--exact",):
                assert dr("put", key, value, *options).code == 0

    inside("fragile", fragile)
    put_all("good")
    dr("delete", "p:gone"), dr("delete", "p:gone", "--exact")
    restore = "backup", "restore", dr("backup", "create", str(tmp_path)).out.decode().strip()
    put_all("oops")
    dr("put", "p:71", "later"), dr("put", "p:71", "later", "--exact")

    plan = dr(*restore, "--key", "p:7", "--overwrite", "--dry-run", "--json")
    assert plan.code == 0 and plan.json["key"] == "p:7"
    assert plan.err.count("  now:           oops (4 B)\n  in the backup: good (4 B)\n") == 2
    assert "\nkeys: 1 to overwrite\nexact keys: 1 to overwrite\n" in plan.err
    assert plan.json["values"]["exact"] == {"now": [{"utf8": "oops"}], "backup": [{"utf8": "good"}]}
    for wrong, code in (("p",), 3), (("p:gone",), 3), (("",), 2), (("p:7", "--key", "p:"), 2):
        assert dr(*restore, "--overwrite", "--yes", "--key", *wrong).code == code
    assert dr(*restore, "--yes", "--key", "p:7", "--prefix", "p").code == 2
    assert values() == values("--exact") == [b"oops"] * 3

    assert dr(*restore, "--key", "p:7", "--overwrite", "--yes").code == 0
    assert values() == values("--exact") == [b"oops", b"good", b"oops"]
    dr("delete", "--prefix", "p:", "--yes")
    assert "now:           no value" in dr(*restore, "--key", "p:7", "--dry-run").err
    assert dr(*restore, "--key", "p:7", "--only-missing", "--yes").code == 0
    assert values() == [b"", b"good", b""]


def test_restore_of_one_key_brings_only_what_that_key_needs(
    dr: Command, fragile: Threaded, tmp_path: Path, inside: Any
) -> None:
    inside("fragile", fragile)
    records = [b"dynamo-ray:columns:t:", b"dynamo-ray:columns:t:1:"]
    redis = [b"dynamo-ray:first-seen:db:3:" + name for name in (b"k", b"k2")]
    with client_at(fragile.address, fragile.cluster.token) as client:
        client.put("t:1", b"{}")
        client.exact.put_many(dict.fromkeys(records + redis, b"{}"))
        client.exact.put_many({"ttl": b"v", "ttl2": b"v"}, ttl_s=3600)
        for name in "s", "s2":
            client.exact.first_seen(["a"], name=name)
        where = dr("backup", "create", str(tmp_path)).out.decode().strip()
        part = next(client.exact.keys("dynamo-ray:first-seen:log:")).decode()
        client.exact.delete_many(client.exact.keys())
        restore = "backup", "restore", where, "--overwrite", "--yes", "--key"
        refused = dr(*restore, part)
        assert refused.code == 2 and "with the key 'dynamo-ray:first-seen:id:s" in refused.err
        for words in ["t:1"], ["k", "--db", "3"], ["ttl"]:
            assert dr(*restore, *words).code == 0
        assert list(client.exact.keys()) == [records[0], redis[0], b"ttl"]
        assert dr(*restore, "dynamo-ray:first-seen:id:s").code == 0
    with client_at(fragile.address, fragile.cluster.token) as client:
        assert [client.exact.first_seen(["a"], name=x) for x in ("s", "s2")] == [[False], [True]]
