"""Tests of backups, dumps and datasets while a zone is down."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from dynamo_ray.admin.backup import opened
from dynamo_ray.admin.restore import ClusterInternals
from dynamo_ray.cluster import datasets
from dynamo_ray.cluster.connecting import by_address
from dynamo_ray.cluster.dataset_reading import ReadSpec, tables
from dynamo_ray.cluster.maintenance import backups
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import UnavailableError
from tests.cli.conftest import Command, known_as
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

LACKS = "may lack writes and deletes that only n1, n4 had"


@pytest.fixture
def zoned(tmp_path: Path) -> Iterator[Threaded]:
    options = {"nodes": 6, "zones": ("a", "b", "c"), "settings": Settings(partitions=4)}
    with Threaded(tmp_path / "data", **options) as threaded:
        client = threaded.run(threaded.cluster.connect())
        threaded.run(client.put_many({f"k{i}": b"v" for i in range(20)}, strict=True))
        threaded.run(client.exact.put("exact", b"v"))
        yield known_as("zoned", threaded)


def kill(threaded: Threaded, *names: str) -> None:
    for name in names:
        threaded.run(threaded.cluster.kill_node(name))


def test_backup_without_a_zone_is_partial_and_never_the_last_in_the_list(
    dr: Command, zoned: Threaded, tmp_path: Path
) -> None:
    place = str(tmp_path / "backups")
    kill(zoned, "n1")
    assert dr("backup", "create", place).code == 0
    kill(zoned, "n4")
    created = dr("backup", "create", place, "--json")
    assert created.code == 9 and "keep the last whole backup" in created.err
    assert [created.json[one] for one in ("partial", "keys", "exact_keys")] == [True, 20, 1]
    listed = dr("backup", "list", place, "--json").json["backups"]
    assert [one["state"] for one in listed] == ["partial", "whole"]
    assert LACKS in dr("backup", "list", place).err
    verified = dr("backup", "verify", f"{place}/{created.json['name']}")
    assert verified.code == 0 and LACKS in verified.err
    kill(zoned, "n2")
    assert dr("backup", "create", place, "--no-exact").code == 4


def test_partial_dump_goes_beside_an_existing_file(
    dr: Command, zoned: Threaded, tmp_path: Path
) -> None:
    file, beside = tmp_path / "keys.ndjson", tmp_path / "keys.partial.ndjson"
    file.write_text("whole")
    file.chmod(0o600)
    kill(zoned, "n1", "n4")
    dumped = dr("dump", str(file), "--overwrite", "--json")
    assert (dumped.code, dumped.json["file"], file.read_text()) == (9, str(beside), "whole")
    assert beside.read_text().count('"key"') == 21 and beside.stat().st_mode & 0o777 == 0o600
    assert dr("dump", str(tmp_path / "new.csv")).code == 9 and (tmp_path / "new.csv").exists()
    exact = dr("dump", str(file), "--overwrite", "--exact", "--json")
    assert (exact.code, exact.json["keys"]) == (0, 1)


def test_dataset_is_partial_only_on_request(
    zoned: Threaded, caplog: pytest.LogCaptureFixture
) -> None:
    whole = ReadSpec(by_address.arguments_for(zoned.address, zoned.cluster.token), "error", None)
    partial = replace(whole, may_be_partial=True)
    kill(zoned, "n1")
    assert sum(map(len, tables(whole, range(4)))) == 20
    kill(zoned, "n4")
    with pytest.raises(UnavailableError, match=f"{LACKS}.*partial=True"):
        list(tables(whole, range(4)))
    partitions = range(zoned.run(datasets._partitions(partial)))
    assert caplog.text.count(LACKS) == 1
    assert sum(map(len, tables(partial, partitions))) == 20
    assert caplog.text.count(LACKS) == 2


def test_programs_are_warned_and_cannot_overwrite_without_a_zone(
    zoned: Threaded, tmp_path: Path
) -> None:
    cluster = zoned.cluster
    inside = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
    arguments = by_address.arguments_for(zoned.address, cluster.token)
    kill(zoned, "n1", "n4")
    with pytest.warns(RuntimeWarning, match=LACKS):
        where = backups.back_up(arguments, tmp_path / "backups", exact=False)
    assert opened(where)[1].counts.keys == 20
    with pytest.raises(UnavailableError, match="4 of 6 nodes"):
        backups.restore(inside, where, overwrite=True, prefix=b"", dry_run=False)
    with pytest.raises(UnavailableError, match="4 of 6 nodes"):
        list(by_address.scan(zoned.address, cluster.token))
