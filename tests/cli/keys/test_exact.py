"""Tests of the commands on exact keys."""

import json
import re
import shutil
from pathlib import Path

import pytest

import cli.repair.backup
from dynamo_ray.admin.restore import ClusterInternals
from dynamo_ray.core.versions.expiry import TTL_MAX_MS
from tests.cli.conftest import Command, Ran, soon
from tests.server.node.test_exact_lifetimes import set_without_margin
from tests.support.loopback import Threaded, until

pytestmark = pytest.mark.extended

PARTITIONS = 16  # of the shared cluster; a dump or backup reads each one


@pytest.fixture(autouse=True)
def known(request: pytest.FixtureRequest) -> None:
    """Set up the shared cluster, unless the test uses its own."""
    if "fragile" not in request.fixturenames:
        request.getfixturevalue("carts")


def test_linearizable_key_is_written_read_and_deleted(dr: Command) -> None:
    raw = bytes(range(256))
    assert dr("put", "e-raw", "-", "--exact", stdin=raw).code == 0
    found = dr("get", "e-raw", "--exact")
    assert (found.code, found.out, found.err) == (0, raw, "")
    assert dr("delete", "e-raw", "--exact").code == 0
    assert dr("get", "e-raw", "--exact").code == 3


def test_renew_sets_a_new_ttl_and_wait_returns_when_the_key_expires(dr: Command) -> None:
    assert dr("renew", "e-lease", "60").code == 10
    unchanged = dr("wait", "e-lease", "--timeout", "1")
    assert unchanged.code == 10 and "did not change within 1 s" in unchanged.err
    dr("put", "e-lease", "me", "--exact")
    assert dr("renew", "e-lease").code == 2
    first = json.loads(dr("wait", "e-lease", "--timeout", "60", "--json").out)
    assert first["value"] == "me"
    version = int(dr("renew", "e-lease", "0.5", "--if-version", str(first["version"])).out)
    assert version > first["version"]
    ended = dr("wait", "e-lease", "--after", str(version), "--timeout", "60")
    assert (ended.code, ended.out) == (0, b"0\n")


def test_linearizable_and_ordinary_keys_have_separate_namespaces(dr: Command) -> None:
    dr("put", "e-both", "exact", "--exact")
    dr("put", "e-both", "ordinary")
    assert dr("get", "e-both", "--exact").out == b"exact"
    assert dr("get", "e-both").out == b"ordinary"


def test_put_if_absent_takes_lock_only_once(dr: Command) -> None:
    """A second `put --exact --if-absent` fails, so a script can use it as a lock."""
    assert dr("put", "e-lock", "me", "--exact", "--if-absent").code == 0
    second = dr("put", "e-lock", "you", "--exact", "--if-absent")
    assert (second.code, second.out) == (10, b"")
    assert "nothing was changed" in second.err
    assert dr("get", "e-lock", "--exact").out == b"me"


def test_a_lock_that_expires_can_be_taken_again(dr: Command) -> None:
    dr("put", "e-lease", "me", "--exact", "--if-absent", "--ttl", "0.2")
    again = soon(
        lambda: dr("put", "e-lease", "you", "--exact", "--if-absent"), lambda done: done.code == 0
    )
    assert again.code == 0


def test_conditional_write_succeeds_only_with_current_version(dr: Command) -> None:
    first = dr("put", "e-chain", "1", "--exact", "--json").json
    assert first["done"] is True
    seen = dr("get", "e-chain", "--exact", "--json").json
    assert (seen["version"], seen["value"]) == (first["version"], "1")
    assert dr("put", "e-chain", "2", "--exact", "--if-version", str(seen["version"])).code == 0
    late = dr("put", "e-chain", "3", "--exact", "--if-version", str(seen["version"]), "--json")
    assert (late.code, late.json["done"], late.json["value"]) == (10, False, "2")
    assert dr("delete", "e-chain", "--exact", "--if-version", str(seen["version"])).code == 10
    assert dr("delete", "e-chain", "--exact", "--if-version", str(late.json["version"])).code == 0


def test_if_version_0_matches_only_absent_key(dr: Command) -> None:
    """`--if-version 0` is applied as a condition, although 0 is falsy."""
    assert dr("put", "e-zero", "1", "--exact", "--if-version", "0").code == 0
    assert dr("put", "e-zero", "2", "--exact", "--if-version", "0").code == 10
    assert dr("put", "e-zero", "2", "--if-version", "0").code == 2


def test_get_of_an_absent_linearizable_key_exits_3(dr: Command) -> None:
    none = dr("get", "e-none", "--exact", "--json")
    assert (none.code, none.json["found"], none.json["version"]) == (3, False, 0)


def test_add_command_prints_the_new_value_of_the_counter(dr: Command) -> None:
    assert dr("add", "e-visits").out == b"1\n"
    assert dr("add", "e-visits", "41").out == b"42\n"
    assert dr("add", "e-visits", "-2", "--json").json["sum"] == 40
    dr("put", "e-text", "no number", "--exact")
    refused = dr("add", "e-text")
    assert refused.code == 1 and "no number" in refused.err


def test_add_accepts_exact_option_and_negative_numbers(dr: Command) -> None:
    assert dr("add", "e-down", "-2", "--exact").out == b"-2\n"
    assert dr("add", "e-down", "--exact").out == b"-1\n"


def test_not_found_message_hints_at_a_key_of_the_same_name_in_the_other_consistency_mode(
    dr: Command,
) -> None:
    dr("put", "e-held", "me", "--exact")
    nothing = dr("get", "e-held")
    assert nothing.code == 3 and "not found; there is an exact key of that name" in nothing.err
    deleted = dr("delete", "e-held")
    assert deleted.code == 0 and "nothing; there is an exact key of that name" in deleted.err
    dr("put", "o-held", "me")
    nothing = dr("get", "o-held", "--exact")
    assert nothing.code == 3 and "not found; there is an ordinary key of that name" in nothing.err
    deleted = dr("delete", "o-held", "--exact")
    assert deleted.code == 0 and "nothing; there is an ordinary key of that name" in deleted.err
    dr("delete", "o-held")
    assert dr("get", "o-held").err == "error: key 'o-held' not found\n"
    assert dr("delete", "o-held").err == "'o-held' held nothing\n"


def test_creating_a_counter_warns_if_an_eventually_consistent_key_has_the_same_name(
    dr: Command,
) -> None:
    dr("put", "o-count", "5")
    first = dr("add", "o-count")
    assert first.out == b"1\n" and "the ordinary key is unchanged" in first.err
    assert dr("add", "o-count").err == ""
    assert dr("add", "e-alone").err == ""


@pytest.mark.parametrize(
    ("named", "arguments"),
    [
        ("--read", ("get", "k", "--exact", "-r", "1")),
        ("--all", ("get", "k", "--exact", "--all")),
        ("--write", ("put", "k", "v", "--exact", "-w", "1")),
        ("--strict", ("put", "k", "v", "--exact", "--strict")),
        ("--context", ("put", "k", "v", "--exact", "--context", "QUJD")),
        ("--concurrent", ("put", "k", "v", "--exact", "--concurrent")),
        ("--if-absent", ("put", "k", "v", "--exact", "--if-absent", "--if-version", "0")),
        ("--if-version", ("put", "k", "v", "--exact", "--if-version", "-7")),
        ("--context", ("delete", "k", "--exact", "--context", "QUJD")),
        ("add --exact", ("put", "k", "v", "--if-absent")),
        ("add --exact", ("delete", "k", "--if-version", "0")),
        ("'N'", ("add", "k", "much")),
        ("No such option: --foo", ("add", "k", "--foo")),
        ("No such option: --foo", ("add", "--foo", "k", "-2")),
    ],
)
def test_invalid_arguments_for_linearizable_keys_exit_2_and_are_named_in_the_error(
    dr: Command, named: str, arguments: tuple[str, ...]
) -> None:
    refused = dr(*arguments)
    assert refused.code == 2 and named in refused.err


@pytest.mark.parametrize("name", ["long.ndjson", "long.parquet"])
def test_lifetime_over_100_years_is_dumped_and_loaded_as_100_years(
    dr: Command, fragile: Threaded, tmp_path: Path, name: str
) -> None:
    file = str(tmp_path / name)
    fragile.run(set_without_margin(fragile.cluster, b"long", 2**63 - 1000))
    assert dr("dump", file, "--exact").code == 0
    assert dr("load", file, "--exact").code == 0
    left_s = dr("get", "long", "--exact", "--json").json["left_s"]
    assert left_s == pytest.approx(TTL_MAX_MS / 1000, abs=100)


@pytest.mark.parametrize("name", ["all.ndjson", "all.parquet"])
def test_dump_of_linearizable_keys_can_be_loaded_again(
    dr: Command, fragile: Threaded, tmp_path: Path, name: str
) -> None:
    file = str(tmp_path / name)
    dr("put", "ordinary", "o")
    version = dr("put", "text", "größe", "--exact", "--json").json["version"]
    dr("put", "bytes", "-", "--exact", stdin=b"\xff\xfe")
    dumped = dr("dump", file, "--exact", "--json")
    assert (dumped.code, dumped.json["keys"]) == (0, 2)
    if name.endswith("ndjson"):
        rows = [json.loads(line) for line in Path(file).read_text().splitlines()[1:]]
        assert {"key": "text", "value": "größe", "version": version, "expiry_ms": 0} in rows
    dr("put", "text", "newer", "--exact")
    dr("delete", "bytes", "--exact")
    some = dr("load", file, "--exact", "--if-absent", "--json")
    assert (some.code, some.json["objects"], some.json["refused"]) == (1, 1, 1)
    assert dr("get", "text", "--exact").out == b"newer"
    assert dr("get", "bytes", "--exact").out == b"\xff\xfe"
    assert dr("load", file, "--exact").code == 0
    assert dr("get", "text", "--exact").out == "größe".encode()
    assert dr("get", "text").code == 3


@pytest.mark.parametrize("name", ["locks.ndjson", "locks.parquet"])
def test_linearizable_key_keeps_its_expiry_through_dump_and_load(
    dr: Command, fragile: Threaded, tmp_path: Path, name: str
) -> None:
    file = str(tmp_path / name)
    dr("put", "long", "holder", "--exact", "--ttl", "300")
    dr("put", "short", "holder", "--exact", "--ttl", "3")
    dr("put", "kept", "v", "--exact")
    assert dr("dump", file, "--exact", "--json").json["keys"] == 3
    assert soon(lambda: dr("get", "short", "--exact"), lambda found: found.code == 3).code == 3
    loaded = dr("load", file, "--exact", "--json")
    assert (loaded.code, loaded.json["objects"], loaded.json["passed"]) == (0, 2, 3)
    assert loaded.json["notes"] == ["left out because they have expired (1)"]
    assert 200 < dr("get", "long", "--exact", "--json").json["left_s"] < 320
    assert dr("get", "kept", "--exact", "--json").json["left_s"] is None
    assert dr("get", "short", "--exact").code == 3
    assert dr("load", file, "--exact", "--ttl", "1000").code == 0
    assert dr("get", "long", "--exact", "--json").json["left_s"] > 900


@pytest.mark.parametrize("name", ["all.ndjson", "all.parquet"])
def test_load_refuses_a_dump_of_linearizable_keys_without_the_exact_option(
    dr: Command, fragile: Threaded, tmp_path: Path, name: str
) -> None:
    file = str(tmp_path / name)
    dr("put", "visits", "7", "--exact")
    dr("dump", file, "--exact")
    refused = dr("load", file)
    assert refused.code == 2 and "this is a dump of exact keys; add --exact" in refused.err
    assert dr("get", "visits").code == 3


def test_load_as_linearizable_keys_keeps_only_the_latest_of_concurrent_values(
    dr: Command, tmp_path: Path
) -> None:
    dr("put", "e-two", "first")
    dr("put", "e-two", "second", "--concurrent")
    file = tmp_path / "two.ndjson"
    dr("dump", str(file))
    lines = file.read_text().splitlines()
    file.write_text("\n".join(line for line in lines if "e-two" in line or "schema" in line))
    loaded = dr("load", str(file), "--exact")
    assert loaded.code == 1 and "an exact key can hold only one" in loaded.err
    assert dr("get", "e-two", "--exact").out == b"second"


def test_where_and_verify_commands_report_whether_a_linearizable_key_has_a_quorum(
    dr: Command, fragile: Threaded
) -> None:
    for i in range(20):
        dr("put", f"k{i}", "v", "--exact")
    found = dr("where", "k1", "--exact", "--json")
    assert found.code == 0 and found.json["needed"] == 2
    owners = [one["name"] for one in found.json["owners"]]
    assert found.json["partition"] == dr("where", "k1", "--json").json["partition"]
    assert all(one["version"] == 1 and one["votes"] for one in found.json["owners"])
    same = dr("verify")
    assert same.code == 0
    assert b"20 of 20 exact keys are the same at a majority of owners" in same.out

    fragile.run(fragile.cluster.kill_node(owners[0]))
    lost = dr("where", "k1", "--exact")
    assert lost.code == 9 and "2 of 3 owners vote, which is enough" in lost.err
    assert b"does not answer" in lost.out
    checked = dr("verify", "--json")
    assert checked.code == 9 and checked.json["exact"]["keys"] == 20
    fragile.run(fragile.cluster.kill_node(owners[1]))
    lost = dr("where", "k1", "--exact")
    assert lost.code == 9 and "1 of 3 owners vote, and 2 are needed" in lost.err


def test_status_names_a_node_that_lost_its_paxos_state(dr: Command, fragile: Threaded) -> None:
    cluster = fragile.cluster
    dr("put", "k", "v", "--exact")
    fragile.run(until((cluster.folder / "n3" / "VOTED").exists))
    for name in ("n1", "n2", "n3"):
        fragile.run(cluster.kill_node(name))
    shutil.rmtree(cluster.folder / "n3" / "exact")
    fragile.run(cluster.start_node("n3", first_start=False))
    output = soon(lambda: dr("status"), lambda ran: b"does not vote" in ran.out).out.decode()
    assert "n3 does not vote on exact keys of" in output and "start those that are down" in output


def test_status_and_dump_count_linearizable_keys(
    dr: Command, fragile: Threaded, tmp_path: Path
) -> None:
    dr("put", "ordinary", "v")
    assert b"EXACT" not in dr("status").out
    assert "exact" not in dr("dump", str(tmp_path / "before.ndjson")).err
    for number in range(12):
        dr("put", f"k{number}", "v", "--exact")

    def held(ran: Ran) -> int:
        head, *rows = [re.split("  +", line) for line in ran.out.decode().splitlines()[1:7]]
        return sum(int(row[head.index("EXACT")]) for row in rows)

    assert held(soon(lambda: dr("status"), lambda ran: held(ran) == 36)) == 36  # three copies each
    assert "dumped 13 keys" in dr("dump", str(tmp_path / "all.ndjson")).err
    for name in ("n1", "n2"):
        fragile.run(fragile.cluster.kill_node(name))
    assert "exact keys there are refused" in dr("status").out.decode()


def test_backup_commands_count_linearizable_keys(
    dr: Command, fragile: Threaded, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = fragile.cluster
    inside = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
    monkeypatch.setattr(cli.repair.backup, "internals_of", lambda name: inside)
    dr("put", "k", "v", "--exact")
    assert b"exact" not in dr("backup", "list", str(tmp_path)).out
    created = dr("backup", "create", str(tmp_path / "backups"))
    assert created.code == 0 and "1 exact keys" in created.err
    where = created.out.decode().strip()
    head, row = dr("backup", "list", str(tmp_path / "backups")).out.decode().splitlines()
    assert head.endswith("exact keys") and row.endswith(" 1")
    assert dr("backup", "verify", where, "--json").json["exact_keys"] == 1
    compared = dr("backup", "restore", where, "--dry-run")
    assert "exact keys: 1 there already" in compared.err
    done = dr("backup", "restore", where, "--yes", "--json")
    assert done.code == 0 and (done.json["exact"]["keys"], done.json["exact"]["written"]) == (1, 0)
