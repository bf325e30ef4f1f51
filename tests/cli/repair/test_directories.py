"""Tests of `data inspect`, `verify` and `repair` on the directories of a stopped cluster."""

import json
import os
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

from dynamo_ray.cluster.directory import read_stored
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.codecs.add_ons import SHARED
from dynamo_ray.core.exact.ballots import Register, initial_acceptor_ids
from dynamo_ray.core.exact.metadata import META_KEY, PartitionMeta
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.duplicate_puts import with_replaced
from dynamo_ray.core.versions.version import Kind, State, Version, encode
from dynamo_ray.storage import identity, registers
from dynamo_ray.storage.codec import Record
from dynamo_ray.storage.disk import RealDisk, boot_id
from dynamo_ray.storage.examine import options_for
from dynamo_ray.storage.markers import mark_voted
from dynamo_ray.storage.ownership import LOCK, OpenOptions
from dynamo_ray.storage.store import Store
from tests.cli.conftest import Command
from tests.core import histories
from tests.support.leftovers import litter

PARTITIONS = 8
WRITER = b"w" * 30


def record(n: int, kind: Kind = Kind.VALUE, expiry_ms: int = 0, hints: bytes = b"") -> Record:
    key, payload = b"key %d" % n, b"" if kind == Kind.TOMBSTONE else b"value %d" % n
    version = Version(Dot(WRITER, n + 1), kind, 1_000, expiry_ms, n.to_bytes(16, "big"), payload)
    state = encode(State(Clock({WRITER: n + 1}), (version,)))
    return Record(partition_of(key, PARTITIONS), key, state, hints)


@pytest.fixture
def cluster(tmp_path: Path) -> Path:
    """The directory of a stopped three-node cluster. Each node has a snapshot and a log."""
    folder = tmp_path / "carts"
    settings = {"partitions": PARTITIONS, "n": 2, "r": 1, "w": 1}
    founded = create_or_read(folder, "carts", StartArguments(settings, 3, (), ()))
    owner = founded.config.members[1].node
    for member in founded.config.members:
        opening = OpenOptions(
            founded.config.cluster_id,
            member.node,
            b"",
            member.name,
            PARTITIONS,
            "written",
            boot_id(),
            time.time_ns() // 1_000_000,
            True,
        )
        store = Store.open(RealDisk(folder / member.name), opening)
        store.recover()
        store.new_incarnation(opening.now_ms, os.urandom(8))
        records = [record(n) for n in range(10)]
        store.append(records)
        taking = store.begin_snapshot()
        for partition in range(PARTITIONS):
            taking.write(partition, [one for one in records if one.partition == partition])
        taking.finish()
        store.append([record(10, Kind.TOMBSTONE), record(11, expiry_ms=1)])
        store.append([record(12, hints=owner)])
        store.close()
    return folder


def flip(path: Path, at: int = 700) -> None:
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


def partition_file(node: Path) -> Path:
    return min((node / "snap-0000000000000001").glob("*.arrow"))


def file_states(folder: Path) -> dict[str, tuple[bytes, int]]:
    """Return the content and modification time of every file under `folder`, by path."""
    return {
        str(path.relative_to(folder)): (path.read_bytes(), path.stat().st_mtime_ns)
        for path in folder.rglob("*")
        if path.is_file()
    }


def test_inspect_shows_identity_and_contents_of_data_directory(dr: Command, cluster: Path) -> None:
    done = dr("data", "inspect", str(cluster), "--json")
    assert done.code == 0 and done.json["schema"] == "dynamo_ray.data_inspect/1"
    assert [one["name"] for one in done.json["nodes"]] == ["n1", "n2", "n3"]
    one = done.json["nodes"][0]
    config = json.loads((cluster / "CLUSTER.json").read_text())
    assert one["cluster_id"] == config["cluster_id"]
    assert one["node_id"] == config["members"][0]["node"]
    assert (one["format"], one["partitions"], one["durability"]) == (2, PARTITIONS, "written")
    assert one["doubted"] == [] and one["quarantine"] == [] and one["used_by"] is None
    assert abs(one["incarnation_ms"] - time.time() * 1000) < 600_000
    assert one["counts"]["hints"] == {"n2": 1}
    counts = {what: one["counts"][what] for what in ("keys", "values", "tombstones", "expired")}
    assert counts == {"keys": 13, "values": 12, "tombstones": 1, "expired": 1}
    assert one["counts"]["siblings"] == 0 and one["counts"]["bytes"] > 13 * 100
    assert one["snapshot"]["position"] == 1 and one["snapshot"]["records"] == 10
    assert one["snapshot"]["age_ms"] < 600_000
    spans = [(log["number"], log["frames"], log["first"], log["last"]) for log in one["log"]]
    assert spans == [(1, 1, 1, 1), (2, 3, 2, 4)]
    text = dr("data", "inspect", str(cluster / "n1")).out.decode()
    assert "node n1" in text and "1 for n2" in text and "3 frames, positions 2 to 4" in text


@pytest.mark.parametrize("prefix", [b"", SHARED.magic])
def test_inspect_counts_no_duplicate_of_a_hedged_put_as_a_sibling(dr, cluster, prefix) -> None:
    old = histories.version(histories.dot("a", 1), prefix + b"old")._replace(put_id=b"1" * 16)
    new = histories.version(histories.dot("c", 1), prefix + b"new")._replace(put_id=b"2" * 16)
    states = {
        b"applied twice": histories.state(old, old._replace(dot=histories.dot("b", 1))),
        b"outdated duplicate": with_replaced(histories.state(old, new), [old.put_id]),
        b"conflict": histories.state(old, new),
    }
    disk = RealDisk(cluster / "n1")
    store = Store.open(disk, options_for(identity.load(disk), boot_id(), 0))
    store.recover()
    store.new_incarnation(0, bytes(8))
    store.append([Record(partition_of(k, PARTITIONS), k, held, b"") for k, held in states.items()])
    store.close()
    counts = dr("data", "inspect", str(cluster), "--json").json["nodes"][0]["counts"]
    assert (counts["siblings"], counts["shared"]) == ((0, 3) if prefix else (1, 0))


@pytest.mark.extended
def test_inspect_verify_and_dry_run_repair_modify_no_file(dr: Command, cluster: Path) -> None:
    flip(partition_file(cluster / "n1"))
    (cluster / "n2" / LOCK).unlink()
    before = file_states(cluster)
    for arguments in (("inspect",), ("verify",), ("repair", "--dry-run")):
        dr("data", *arguments, str(cluster))
    assert file_states(cluster) == before


def test_inspect_and_verify_work_on_read_only_directory(dr: Command, cluster: Path) -> None:
    if os.geteuid() == 0:
        pytest.skip("root ignores file permissions")
    for path in [*cluster.rglob("*"), cluster]:
        path.chmod(0o500 if path.is_dir() else 0o400)
    assert dr("data", "verify", str(cluster)).code == 0
    assert dr("data", "inspect", str(cluster)).code == 0


@pytest.mark.extended
def test_verify_exits_0_for_intact_and_9_for_damaged_directory(dr: Command, cluster: Path) -> None:
    assert dr("data", "verify", str(cluster)).code == 0
    damaged = partition_file(cluster / "n2")
    flip(damaged)
    done = dr("data", "verify", str(cluster), "--json")
    assert done.code == 9 and done.json["schema"] == "dynamo_ray.data_verify/1"
    assert [one["clean"] for one in done.json["nodes"]] == [True, False, True]
    [damage] = done.json["nodes"][1]["damages"]
    assert damage["path"] == str(damaged.relative_to(cluster / "n2"))
    assert damage["cost"] == "partitions" and "is quarantined" in damage["at_a_start"]
    text = dr("data", "verify", str(cluster / "n2"))
    assert text.code == 9 and damage["path"] in text.out.decode()
    assert "`dynamo-ray data repair " in text.err


def test_torn_log_tail_is_reported_but_not_as_damage(dr: Command, cluster: Path) -> None:
    store = _opened(cluster / "n1")
    store.append([record(20)])
    store._disk.close()
    log = max((cluster / "n1").glob("log-*"))
    log.write_bytes(log.read_bytes()[:-7])
    done = dr("data", "verify", str(cluster / "n1"), "--json")
    assert done.code == 0 and done.json["nodes"][0]["torn_bytes"] > 0
    assert "torn by a crash" in done.json["nodes"][0]["notes"][-1]


def _opened(node: Path) -> Store:
    """Open the node's store as a running node would, and return it without closing it."""
    disk = RealDisk(node)
    known = identity.load(disk)
    assert known is not None
    store = Store.open(disk, options_for(known, boot_id(), 0))
    store.recover()
    store.new_incarnation(0, bytes(8))
    return store


@pytest.mark.extended
def test_repair_requires_confirmation_and_removes_damage(dr: Command, cluster: Path) -> None:
    damaged = partition_file(cluster / "n1")
    flip(damaged)
    flip(cluster / "n3" / "log-0000000000000002.dynr", 400)
    asked = dr("data", "repair", str(cluster))
    assert asked.code == 2 and "--yes" in asked.err, "without a terminal, --yes is required"
    assert damaged.exists()
    done = dr("data", "repair", str(cluster), "--yes", "--json")
    assert done.code == 0 and done.json["schema"] == "dynamo_ray.data_repair/1"
    assert [Path(one["directory"]).name for one in done.json["nodes"]] == ["n1", "n3"]
    assert all(one["clean"] for one in done.json["verified"])
    shown = dr("data", "inspect", str(cluster), "--json").json["nodes"]
    config = read_stored(cluster).config
    assert config is not None
    for one, seen in zip(done.json["verified"], (shown[0], shown[2]), strict=True):
        owned = placed(config, View()).owned(bytes.fromhex(seen["node_id"]))
        assert seen["doubted"] and one["doubted"] == len(owned.intersection(seen["doubted"]))
    assert "quarantine" in done.err and "snap-0000000000000002/" in done.err
    assert dr("data", "verify", str(cluster)).code == 0
    again = dr("data", "repair", str(cluster), "--yes")
    assert again.code == 0 and "nothing to repair" in again.err
    [n1, _, _] = dr("data", "inspect", str(cluster), "--json").json["nodes"]
    assert n1["doubted"] == [int(damaged.name[1:6])] and n1["quarantine"]
    store = _opened(cluster / "n1")
    assert store.doubted == set(n1["doubted"]), "the partitions must stay doubted after startup"
    store.close()


def test_verify_counts_only_owned_partitions_as_awaiting_anti_entropy(
    dr: Command, cluster: Path
) -> None:
    """Doubted partitions that the node does not own are not counted as awaiting comparison."""
    disk = RealDisk(cluster / "n1")
    known = identity.load(disk)
    assert known is not None
    identity.save(disk, replace(known, doubted=frozenset(range(PARTITIONS))))
    disk.close()
    config = read_stored(cluster).config
    assert config is not None
    owned = len(placed(config, View()).owned(known.node_id))
    assert 0 < owned < PARTITIONS
    done = dr("data", "verify", str(cluster / "n1"))
    assert f"{owned} partitions wait to be compared" in done.err + done.out.decode()


# ---- exact keys


@pytest.fixture
def voter(cluster: Path) -> Path:
    """The directory of a node that also has registers of exact keys."""
    home = RealDisk(cluster / "n1")
    known = identity.load(home)
    assert known is not None
    opening = registers.exact_options(home, options_for(known, boot_id(), 0))
    disk = RealDisk(cluster / "n1" / "exact")
    store = Store.open(disk, opening)
    store.recover()
    store.new_incarnation(1, bytes(8))
    memory = PartitionMeta(initial_acceptor_ids(2), b"held").to_bytes()
    store.append([Record(partition, META_KEY, memory, b"") for partition in range(PARTITIONS)])
    for n in range(10):
        key, vote = b"key %d" % n, Register(b"a ballot", b"a ballot", b"a vote %d" % n)
        store.append([Record(partition_of(key, PARTITIONS), key, vote.to_bytes(), b"")])
    store.close()
    mark_voted(disk)
    mark_voted(home)
    return cluster / "n1"


def _votes(voter: Path) -> tuple[set[bytes], frozenset[int]]:
    """Recover the node's registers; return the exact keys found and the doubted partitions."""
    home, disk = RealDisk(voter), RealDisk(voter / "exact")
    known = identity.load(home)
    assert known is not None
    store = Store.open(disk, registers.exact_options(home, options_for(known, boot_id(), 0)))
    recovered = store.recover()
    disk.close()
    return {key for of in recovered.maps for key in of if key != META_KEY}, recovered.doubted


@pytest.mark.extended
def test_damaged_paxos_state_is_found_and_flagged_as_incomplete_by_repair(
    dr: Command, voter: Path
) -> None:
    assert dr("data", "verify", str(voter)).code == 0
    [looked] = dr("data", "inspect", str(voter), "--json").json["nodes"]
    assert looked["exact"] == {"keys": 10, "doubted": []}
    assert "10 keys, doubted: nothing" in dr("data", "inspect", str(voter)).out.decode()
    before = file_states(voter)
    log = voter / "exact" / "log-0000000000000001.dynr"
    log.write_bytes(log.read_bytes().replace(b"a vote 3", b"a Vote 3"))
    done = dr("data", "verify", str(voter), "--json")
    [damage] = done.json["nodes"][0]["damages"]
    place = partition_of(b"key 3", PARTITIONS)
    assert done.code == 9 and damage["path"] == "exact/log-0000000000000001.dynr"
    assert damage["partitions"] == [place]
    done = dr("data", "repair", str(voter), "--yes", "--json")
    assert done.code == 0 and "exact/quarantine" in done.err
    assert dr("data", "verify", str(voter)).code == 0
    assert _votes(voter) == ({b"key %d" % n for n in range(10) if n != 3}, {place})
    after = file_states(voter)
    alike = [name for name in before if not name.startswith("exact/") and name != LOCK]
    assert {name: after[name] for name in alike} == {name: before[name] for name in alike}


@pytest.mark.extended
def test_repair_flags_all_partitions_as_incomplete_if_the_paxos_folder_is_lost(
    dr: Command, voter: Path
) -> None:
    shutil.rmtree(voter / "exact")
    done = dr("data", "verify", str(voter), "--json")
    [damage] = done.json["nodes"][0]["damages"]
    assert done.code == 9 and damage["path"] == "exact" and damage["cost"] == "node"
    assert dr("data", "repair", str(voter), "--yes").code == 0
    assert dr("data", "verify", str(voter)).code == 0
    assert _votes(voter) == (set(), frozenset(range(PARTITIONS)))


def test_one_repair_fixes_both_paxos_state_and_ordinary_values(dr: Command, voter: Path) -> None:
    flip(partition_file(voter))
    log = voter / "exact" / "log-0000000000000001.dynr"
    log.write_bytes(log.read_bytes().replace(b"a vote 3", b"a Vote 3"))
    assert len(dr("data", "verify", str(voter), "--json").json["nodes"][0]["damages"]) == 2
    assert dr("data", "repair", str(voter), "--yes").code == 0
    assert dr("data", "verify", str(voter)).code == 0


def test_missing_identity_file_of_the_paxos_folder_is_reported_and_repair_is_refused(
    dr: Command, voter: Path
) -> None:
    (voter / "exact" / "IDENTITY").unlink()
    done = dr("data", "verify", str(voter), "--json")
    assert done.code == 9 and "exact aside" in done.json["nodes"][0]["damages"][0]["what"]
    refused = dr("data", "repair", str(voter), "--yes")
    assert refused.code == 8 and "restart the node" in refused.err


def test_data_directory_in_use_can_be_inspected_but_not_verified_or_repaired(
    dr: Command, cluster: Path
) -> None:
    flip(partition_file(cluster / "n1"))
    store = _opened(cluster / "n1")
    for command in ("verify", "repair"):
        refused = dr("data", command, str(cluster / "n1"))
        assert refused.code == 8 and f"pid {os.getpid()}" in refused.err
    looked = dr("data", "inspect", str(cluster / "n1"))
    assert looked.code == 0 and b"IN USE" in looked.out
    store.close()


def test_damaged_identity_file_is_found_but_not_repaired(dr: Command, cluster: Path) -> None:
    flip(cluster / "n1" / "IDENTITY", 30)
    done = dr("data", "verify", str(cluster), "--json")
    assert done.code == 9 and "replace the node" in done.json["nodes"][0]["refused"]
    refused = dr("data", "repair", str(cluster), "--yes")
    assert refused.code == 8 and "IDENTITY is damaged" in refused.err
    assert dr("data", "inspect", str(cluster / "n1")).code == 8


def test_verify_finds_missing_and_misplaced_node_directories(
    dr: Command, cluster: Path, tmp_path: Path
) -> None:
    (cluster / "n1").rename(tmp_path / "away")
    (cluster / "n2").rename(cluster / "n1")
    done = dr("data", "verify", str(cluster), "--json")
    assert done.code == 9
    problems = [damage["what"] for node in done.json["nodes"] for damage in node["damages"]]
    assert any("belongs to node 'n2'" in one for one in problems)
    assert any("directory is missing" in one for one in problems)
    assert dr("data", "repair", str(cluster), "--yes").code == 8


@pytest.mark.extended
def test_data_commands_exit_2_without_data_directory(dr: Command, tmp_path: Path) -> None:
    assert dr("data", "inspect", str(tmp_path / "nothing")).code == 2
    (tmp_path / "empty").mkdir()
    for command in ("inspect", "verify", "repair"):
        done = dr("data", command, str(tmp_path / "empty"))
        assert done.code == 2 and "holds no storage node's data" in done.err
    assert list((tmp_path / "empty").iterdir()) == []


def test_verify_exits_8_when_cluster_file_is_unreadable(dr: Command, cluster: Path) -> None:
    (cluster / "CLUSTER.json").write_text("{")
    assert dr("data", "verify", str(cluster)).code == 8


def test_verify_lists_unknown_files_without_failing(dr: Command, cluster: Path) -> None:
    (cluster / "n1" / "notes.txt").write_text("mine")
    (cluster / "n1" / "link").symlink_to(cluster)
    done = dr("data", "verify", str(cluster / "n1"), "--json")
    assert done.code == 0 and done.json["nodes"][0]["strangers"] == ["link", "notes.txt"]


@pytest.mark.extended
def test_data_verify_does_not_import_ray(dr_in_a_process: Command, cluster: Path) -> None:
    code = (
        "import sys; sys.path.insert(0, {root!r})\n"
        "from cli.main import run\n"
        "try: run()\n"
        "finally: print('ray' in sys.modules, file=sys.stderr)"
    )
    done = dr_in_a_process("data", "verify", str(cluster), code=code)
    assert done.code == 0 and done.err.splitlines()[-1] == "False"


@pytest.mark.extended
def test_data_commands_work_among_other_programs_files(dr: Command, voter: Path) -> None:
    cluster = voter.parent
    (cluster / "n2" / "exact").mkdir()
    litter(cluster)
    (voter / "my notes (é).txt").touch()
    nodes = dr("data", "inspect", str(cluster), "--json").json["nodes"]
    assert [one["counts"]["keys"] for one in nodes] == [13, 13, 13]
    assert dr("data", "verify", str(cluster)).code == 0
    flip(min(voter.glob("snap-*/p*.arrow")))
    assert dr("data", "verify", str(cluster)).code != 0
    assert dr("data", "repair", str(cluster), "--yes").code == 0
    assert dr("data", "verify", str(cluster)).code == 0
    assert (voter / "my notes (é).txt").exists()


def test_folder_of_exact_keys_with_only_leftovers_counts_as_gone(dr: Command, voter: Path) -> None:
    shutil.rmtree(voter / "exact")
    (voter / "exact").mkdir()
    litter(voter)
    assert b"the folder of exact keys is gone" in dr("data", "verify", str(voter), "--json").out
