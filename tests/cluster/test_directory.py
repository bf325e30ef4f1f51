"""Tests of `start` arguments: they define a new cluster, and must match an existing one."""

import errno
import json
import os
import sys
import threading
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.cluster import directory as founding
from dynamo_ray.cluster.deleting import delete_cluster
from dynamo_ray.cluster.directory import (
    do_here,
    encryption_in,
    is_running,
    keep_encryption,
    read_stored,
    save_defaults,
    undo,
)
from dynamo_ray.cluster.maintenance import offline
from dynamo_ray.cluster.starting.preparing import (
    absent_nodes,
    check_encryption,
    check_host,
    check_start,
    check_writable,
    create_or_read,
)
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.cluster_config import FORMAT, config_from
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import BadRequestError, DataDirectoryError, UnavailableError, WrongTypeError
from dynamo_ray.profiles.files import CONFIG_FILE
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.codec import Record
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.log import segment_path
from dynamo_ray.storage.ownership import OpenOptions, has_records
from dynamo_ray.storage.store import Store
from dynamo_ray.storage.views import save_view
from tests.cluster.start_arguments import arguments, identity_of
from tests.support.leftovers import litter


def test_unreadable_certificate_error_says_whether_the_path_came_from_saved_settings(
    tmp_path: Path,
) -> None:
    away = f"{tmp_path}/away"
    create_or_read(tmp_path / "data", "x", StartArguments({}, None, (), (), encrypt=away))
    with pytest.raises(
        SettingsError, match=f"cannot be read.*encrypt='{away}' is from an earlier start"
    ):
        check_encryption(tmp_path / "data", arguments(), "127.0.0.1")
    with pytest.raises(SettingsError) as raised:
        check_encryption(
            tmp_path / "data", StartArguments({}, None, (), (), encrypt=away), "127.0.0.1"
        )
    assert "earlier" not in str(raised.value)


@pytest.mark.parametrize("given", ["much", "0", "120%", "2", "64MB"])
def test_invalid_node_memory_is_refused(given: str) -> None:
    with pytest.raises(SettingsError, match=r"not valid for a node|a node's memory must be"):
        StartArguments({}, None, (), (), node_memory=given).plain()
    with pytest.raises(TypeError, match="node_memory is 2000, which is int; give text"):
        StartArguments({}, None, (), (), node_memory=2000).plain()  # type: ignore[arg-type]


def test_node_memory_setting_persists_until_changed(tmp_path: Path) -> None:
    def start(node_memory: str = "") -> str:
        started = create_or_read(
            tmp_path, "x", StartArguments({}, None, (), (), node_memory=node_memory)
        )
        save_defaults(started)
        assert create_or_read(tmp_path, "x", arguments()) == replace(started, is_new=False)
        assert read_stored(tmp_path).node_memory == started.node_memory
        return started.node_memory

    assert [start(), start("2GB"), start()] == ["", "2GB", "2GB"]
    assert [start("30%"), start()] == ["30%", "30%"]
    path = tmp_path / CONFIG_FILE
    assert path.stat().st_mode & 0o777 == 0o600 and [*tmp_path.iterdir()] == [path]


def test_setting_node_memory_keeps_the_format_version_of_the_cluster_file(tmp_path: Path) -> None:
    plain, full = tmp_path / "plain", tmp_path / "full"
    create_or_read(plain, "x", arguments())
    create_or_read(full, "x", StartArguments({}, None, (), (), node_memory="2GB"))
    first, second = (json.loads((one / CONFIG_FILE).read_text()) for one in (plain, full))
    assert second.keys() - first.keys() == {"node_memory"} and second["format"] == first["format"]


def test_encryption_setting_persists_until_changed(tmp_path: Path) -> None:
    def start(encrypt: str = "") -> str:
        started = create_or_read(tmp_path, "x", StartArguments({}, None, (), (), encrypt=encrypt))
        save_defaults(started)
        assert encryption_in(tmp_path) == started.encrypt
        return started.encrypt

    assert [start(), start("secret"), start(), start("ray"), start("off"), start()] == [
        "", "secret", "secret", "ray", "", "",
    ]  # fmt: skip
    assert start("./secret") == str(Path("secret").absolute()), "a path must mean a folder"
    assert start("~/tls") == str(Path.home() / "tls")


def test_encryption_change_is_saved_only_if_the_cluster_id_matches(tmp_path: Path) -> None:
    cluster = create_or_read(
        tmp_path / "x", "x", StartArguments({}, None, (), (), node_memory="2GB")
    )
    cluster_id = cluster.config.cluster_id
    assert keep_encryption(tmp_path / "x", cluster_id, "/tls")
    assert (encryption_in(tmp_path / "x"), read_stored(tmp_path / "x").node_memory) == (
        "/tls",
        "2GB",
    )
    assert not keep_encryption(tmp_path / "x", bytes(16), ""), "the cluster id differs"
    assert not keep_encryption(tmp_path / "y", cluster_id, "")
    assert encryption_in(tmp_path / "x") == "/tls" and not (tmp_path / "y").exists()


@pytest.mark.parametrize("given", ["yes", "none", "certs", "Secret"])
def test_invalid_encryption_setting_is_refused(given: str) -> None:
    with pytest.raises(SettingsError, match=r'give "secret", "ray", "off", or the path of'):
        StartArguments({}, None, (), (), encrypt=given).plain()
    with pytest.raises(TypeError, match='encrypt is True, which is bool; give "secret"'):
        StartArguments({}, None, (), (), encrypt=True).plain()  # type: ignore[arg-type]


def test_start_refuses_to_change_the_encryption_of_a_running_cluster() -> None:
    for given in ("", "secret"):
        StartArguments({}, None, (), (), encrypt=given).check_running("x", "", "secret")
    with pytest.raises(SettingsError, match="runs with encrypt=secret, not off; stop it"):
        StartArguments({}, None, (), (), encrypt="off").check_running("x", "", "secret")


def test_start_refuses_to_change_the_memory_limit_of_a_running_cluster() -> None:
    StartArguments({}, None, (), ()).check_running("x", "2GB")
    StartArguments({}, None, (), (), node_memory="2GB").check_running("x", "2GB")
    with pytest.raises(SettingsError, match="runs with node_memory=its default, not 2GB; omit"):
        StartArguments({}, None, (), (), node_memory="2GB").check_running("x", "")


def test_new_cluster_combines_given_settings_with_defaults() -> None:
    config = arguments({"n": 2, "r": 1, "w": 1, "times": {"tick_s": 0.2}}, zones=("a", "b")).config(
        "x"
    )
    assert (config.settings.n, config.settings.r, config.settings.w) == (2, 1, 1)
    assert config.settings.times.tick_s == 0.2
    assert config.settings.durability == "synced"
    assert [(m.name, m.zone) for m in config.members][:3] == [
        ("n1", "a"),
        ("n2", "b"),
        ("n3", "a"),
    ]
    assert len(config.members) == 5


def test_existing_cluster_keeps_a_durability_that_is_not_the_default() -> None:
    arguments().check(arguments({"durability": "written"}).config("x"))


def test_spaces_around_zone_names_are_ignored() -> None:
    config = arguments(nodes=3, zones=("a ", "b\n", "a")).config("x")
    assert [member.zone for member in config.members] == ["a", "b", "a"]
    with pytest.raises(SettingsError, match="cannot be a zone's name"):
        arguments(zones=("a\nb",)).config("x")
    # Earlier releases kept the spaces. The same arguments must still match such a cluster.
    members = tuple(
        replace(member, zone=" b" if member.zone == "b" else "a") for member in config.members
    )
    arguments(zones=("a", " b")).check(replace(config, members=members))


@pytest.mark.parametrize(
    "wrong",
    [arguments({"n": 3, "r": 4}), arguments({"n": 3}, nodes=2), arguments(nodes=3, weights=(1.0,))],
    ids=str,
)
def test_inconsistent_settings_are_refused(wrong: StartArguments) -> None:
    with pytest.raises(SettingsError):
        wrong.config("x")


OLD = arguments({"n": 1, "r": 1, "w": 1, "limits": {"key_bytes": 99}}, 3, ("a", "b"), (1, 2, 1))


@pytest.mark.parametrize(
    "same",
    [
        arguments(),
        arguments({"n": 1}),  # accepted, although the default R and W exceed it
        arguments({"limits": {"key_bytes": 99}}, 3),
        arguments({"times": {"timeout_s": 2}}, zones=("a", "b"), weights=(1.0, 2.0, 1.0)),
        OLD,
    ],
    ids=str,
)
def test_existing_cluster_accepts_matching_settings(same: StartArguments) -> None:
    same.check(OLD.config("x"))


@pytest.mark.parametrize(
    ("other", "word"),
    [
        (arguments({"n": 3}), "n=1"),
        (arguments({"durability": "written"}), "durability=synced"),
        (arguments(nodes=5), "nodes=3"),
        (arguments({"limits": {"key_bytes": 100}}), "limits.key_bytes=99"),
        (arguments({"times": {"no_such": 1}}), "no setting 'no_such'"),
        (arguments(zones=("a",)), "zones="),
        (arguments(weights=(1.0, 1.0, 1.0)), "weights="),
    ],
    ids=str,
)
def test_existing_cluster_refuses_different_settings(other: StartArguments, word: str) -> None:
    with pytest.raises(SettingsError, match=r"was created with|runs with|times has") as caught:
        other.check(OLD.config("x"))
    assert word in str(caught.value)


# ---- several machines

THREE = [Machine(name, zone, f"192.0.2.{i}") for i, (name, zone) in enumerate(["xa", "yb", "zc"])]


def on(
    machines: list[Machine], nodes: int | None = None, n: int = 3, **more: Any
) -> StartArguments:
    quorums = {"n": n, "r": min(n, 2), "w": min(n, 2)}
    return StartArguments(quorums, nodes, more.get("zones", ()), more.get("weights", ()), machines)


def test_new_cluster_places_one_node_on_each_machine(tmp_path: Path) -> None:
    config = create_or_read(tmp_path, "carts", on(THREE)).config
    placed = [(m.name, m.machine, m.zone) for m in config.members]
    assert placed == [("n1", "x", "a"), ("n2", "y", "b"), ("n3", "z", "c")]
    again = check_start(tmp_path, "carts", arguments())
    assert again == config == config_from(config.to_dict())
    assert again.ring().epoch == config.ring().epoch


def test_replicas_are_on_distinct_machines_with_two_nodes_each() -> None:
    config = on(THREE, nodes=6).config("x")
    assert [m.machine for m in config.members] == ["x", "y", "z"] * 2
    ring, at = config.ring(), {m.node: m.machine for m in config.members}
    for partition in range(ring.partitions):
        assert len({at[node] for node in ring.owners(partition)}) == 3


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        (on(THREE, n=4), "but only 3 machines of the Ray cluster have the label dynamo-ray/mach"),
        (on(THREE[:1], n=2), "but only 1 machine of the Ray cluster has the label"),
        (on(THREE, nodes=2), "but only 2 nodes were requested"),
        (on(THREE[:2], nodes=5), "n=3 copies on separate machines, but only 2 machines"),
        (on(THREE, zones=("a", "b")), "set the label dynamo-ray/zone"),
        (on(THREE, weights=(1.0, 2.0)), "2 weights for 3 nodes"),
    ],
    ids=str,
)
def test_settings_that_the_available_machines_cannot_satisfy_are_refused(
    wrong: StartArguments, words: str
) -> None:
    with pytest.raises(SettingsError, match=words):
        wrong.config("x")


def each(count: int | str, machines: tuple[Machine, ...] = (), **more: Any) -> StartArguments:
    return StartArguments(
        more.pop("settings", {}), None, (), (), machines, nodes_per_machine=count, **more
    )


@pytest.mark.parametrize("count", [16, "cores"])
def test_replicas_are_on_distinct_machines_even_if_each_machine_runs_many_nodes(
    count: int | str,
) -> None:
    machines = tuple(replace(machine, cores=16) for machine in THREE)
    config = each(count, machines).config("x")
    assert [m.machine for m in config.members] == ["x", "y", "z"] * 16
    ring, at = config.ring(), {m.node: m.machine for m in config.members}
    owned = dict.fromkeys(at, 0)
    for partition in range(ring.partitions):
        assert len({at[node] for node in ring.owners(partition)}) == 3
        for node in ring.owners(partition):
            owned[node] += 1
    assert ring.partitions == 1024 and max(owned.values()) - min(owned.values()) <= 1


def test_cores_option_gives_one_node_per_core(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dynamo_ray.cluster.starting.start_arguments.cores", lambda: 16)
    assert len(each("cores").config("x").members) == 16
    assert len(each(4).config("x").members) == 4
    assert each("cores", settings={"partitions": 8}).config("x").settings.partitions == 8
    with pytest.raises(SettingsError, match=r"n is 3 .*, but there are only 2 nodes"):
        each(2).config("x")


def test_restart_after_core_count_change_keeps_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A script with the same start command still works after the machine gets more cores."""
    monkeypatch.setattr("dynamo_ray.cluster.starting.start_arguments.cores", lambda: 4)
    first = create_or_read(tmp_path, "x", each("cores"))
    monkeypatch.setattr("dynamo_ray.cluster.starting.start_arguments.cores", lambda: 64)
    for same in (each("cores"), each(4), arguments(), arguments(nodes=4)):
        assert create_or_read(tmp_path, "x", same).config == first.config
    with pytest.raises(SettingsError, match="was created with nodes_per_machine=4, not 5"):
        create_or_read(tmp_path, "x", each(5))


def test_nodes_per_machine_must_match_existing_node_count() -> None:
    config = arguments(nodes=5).config("x")
    assert "nodes_per_machine" not in config.to_dict()
    each(5).check(config)
    with pytest.raises(SettingsError, match="runs with nodes_per_machine=5, not cores"):
        each("cores").check(config)


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        (each(0), "nodes_per_machine is 0; give at least 1"),
        (
            each("many"),
            "nodes_per_machine is 'many', which is str; give a whole number, or 'cores'",
        ),
        (each(True), "which is bool"),
        (replace(each(2), nodes=4), "cannot be combined"),
    ],
    ids=str,
)
def test_invalid_nodes_per_machine_is_refused(wrong: StartArguments, words: str) -> None:
    with pytest.raises((SettingsError, TypeError), match=words):
        wrong.plain()


def test_start_tolerates_some_missing_machines_but_not_all() -> None:
    known = placed(on(THREE).config("carts"), View())
    assert absent_nodes(known, THREE, "ray") == []
    assert absent_nodes(known, THREE[1:], "ray") == ["n1"]
    strangers = [Machine("q", "a", "192.0.2.9")]
    for there in ([], strangers):
        with pytest.raises(SettingsError, match=r"cluster 'carts' is on the machines x, y, z, but"):
            absent_nodes(known, there, "ray")


def test_cluster_created_on_one_machine_refuses_to_start_on_several() -> None:
    """A cluster created on one machine cannot start on several, since its data could be on any."""
    known = placed(arguments().config("carts"), View())
    assert absent_nodes(known, [], "ray") == absent_nodes(known, THREE[:1], "ray") == []
    with pytest.raises(SettingsError, match="was created on one machine"):
        absent_nodes(known, THREE, "ray")


@pytest.mark.extended
def test_failed_cluster_creation_deletes_no_files_while_any_node_directory_is_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a node directory is in use on one machine, the creation is not undone on any machine."""
    monkeypatch.setattr(founding, "UNDO_S", 0.1)
    folder = tmp_path / "carts"
    founded = create_or_read(folder, "carts", on(THREE))
    disks = {machine.name: tmp_path / machine.name for machine in THREE}
    for name, node in zip(disks, ("n1", "n2", "n3"), strict=True):
        (disks[name] / node).mkdir(parents=True)

    def do_on(machine: str, act: Any, places: list[Path], *args: Any) -> Any:
        return act([disks[machine] / place.name for place in places], *args)

    keeper = RealDisk(disks["z"] / "n3")
    keeper.lock("LOCK")
    undo(founded, do_on)
    assert all(disk.exists() for disk in disks.values()) and (folder / CONFIG_FILE).exists()
    keeper.close()
    undo(founded, do_on)
    assert not any([*disk.glob("n?")] for disk in disks.values())
    assert not (folder / CONFIG_FILE).exists()


def test_concurrent_creations_yield_same_cluster(tmp_path: Path) -> None:
    """Threads that create the same cluster at once all get the same config and secrets."""
    for turn in range(10):
        folder, all_found = tmp_path / str(turn), []
        gate = threading.Barrier(4)

        def begin(folder: Path = folder, all_found: Any = all_found, gate: Any = gate) -> None:
            gate.wait(5)
            founded = create_or_read(folder, "carts", arguments())
            all_found.append((founded.config, founded.secrets))

        threads = [threading.Thread(target=begin) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(10)
        assert len(all_found) == 4
        assert all(one == all_found[0] for one in all_found)
        assert [path.name for path in folder.iterdir()] == [CONFIG_FILE]


def test_start_check_refuses_unsuitable_data_directory(tmp_path: Path) -> None:
    create_or_read(tmp_path / "carts", "carts", arguments({"n": 1, "r": 1, "w": 1}, nodes=2))
    before = sorted(tmp_path.rglob("*"))
    assert check_start(tmp_path / "carts", "carts", arguments()) is not None
    assert check_start(tmp_path / "new", "new", arguments()) is None
    (tmp_path / "file").write_text("")
    for folder, name, word in (
        ("carts", "other", "belongs to cluster 'carts'"),
        ("file", "carts", "not a directory"),
        (".", "carts", "not empty"),
    ):
        with pytest.raises(DataDirectoryError, match=word):
            check_start(tmp_path / folder, name, arguments())
    (tmp_path / "file").unlink()
    assert sorted(tmp_path.rglob("*")) == before, "the check must not change any file"


def test_new_volume_can_hold_one_cluster_after_another_and_keeps_lost_and_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    volume = tmp_path / "volume"
    (volume / "lost+found" / "#12").mkdir(parents=True)
    for name in ("carts", "orders"):
        assert check_start(volume, name, arguments()) is None
        create_or_read(volume, name, arguments())
        delete_cluster(name, data_dir=volume)
        assert sorted(path.name for path in volume.rglob("*")) == ["#12", "lost+found"]


def test_cluster_file_of_newer_version_is_refused(tmp_path: Path) -> None:
    create_or_read(tmp_path, "carts", arguments())
    path = tmp_path / CONFIG_FILE
    path.write_text(path.read_text().replace(f'"format": {FORMAT}', f'"format": {FORMAT + 1}'))
    with pytest.raises(DataDirectoryError, match="start the cluster with a newer release"):
        check_start(tmp_path, "carts", arguments())


@pytest.mark.parametrize("change", [{"cluster_id": b"x" * 16}, {"node_id": b"y" * 8}], ids=str)
def test_node_directory_of_other_cluster_or_node_is_refused(
    tmp_path: Path, change: dict[str, Any]
) -> None:
    identity_of(tmp_path, "n2")
    assert check_start(tmp_path, "carts", arguments()) is not None
    identity_of(tmp_path, "n2", **change)
    with pytest.raises(DataDirectoryError, match="directory of its own"):
        check_start(tmp_path, "carts", arguments())


def test_new_node_with_the_name_of_a_removed_first_node_can_start_and_be_verified(
    tmp_path: Path,
) -> None:
    identity_of(tmp_path, "n1")
    removed = read_stored(tmp_path).config.member("n2").node
    identity_of(tmp_path, "n2", node_id=b"y" * 8)
    save_view(RealDisk(tmp_path / "n1"), View(removals={removed: b""}))
    assert check_start(tmp_path, "carts", arguments()) is not None
    (place,) = offline.node_dirs(tmp_path / "n2")
    assert not offline.verify(place).refused


def test_cluster_can_be_created_with_new_settings_after_its_first_creation_is_undone(
    tmp_path: Path,
) -> None:
    founded = create_or_read(tmp_path, "carts", arguments(nodes=3))
    (tmp_path / "n1").mkdir()
    undo(founded)
    assert list(tmp_path.iterdir()) == []
    again = create_or_read(tmp_path, "carts", arguments(nodes=5))
    assert len(again.config.members) == 5


@pytest.mark.extended
def test_rollback_of_a_failed_start_keeps_an_existing_or_running_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(founding, "UNDO_S", 0.1)
    founded = create_or_read(tmp_path, "carts", arguments())
    undo(create_or_read(tmp_path, "carts", arguments()))
    assert (tmp_path / CONFIG_FILE).exists(), "a cluster that existed before must be kept"
    disk = RealDisk(tmp_path / "n3")
    disk.lock("LOCK")
    undo(founded)
    assert (tmp_path / CONFIG_FILE).exists(), "a cluster with a running node must be kept"
    disk.close()


def test_rollback_of_a_failed_start_keeps_a_cluster_that_stored_a_write(tmp_path: Path) -> None:
    founded = create_or_read(tmp_path, "carts", arguments())
    member = founded.config.member("n1")
    opening = OpenOptions(
        founded.config.cluster_id, member.node, b"", "n1", 256, "written", "boot", 1, True
    )
    for write in (False, True):
        store = Store.open(RealDisk(tmp_path / "n1"), opening)
        store.recover()
        store.new_incarnation(1, bytes(8))
        if write:
            store.append([Record(0, b"k", b"state", b"")])
        store.close()
        assert has_records(tmp_path / "n1") is write, "a log without writes counts as empty"
    undo(founded)
    assert (tmp_path / CONFIG_FILE).exists() and (tmp_path / "n1").is_dir()


def test_rollback_of_a_failed_start_keeps_the_node_directory_of_another_cluster(
    tmp_path: Path,
) -> None:
    """Its log of ordinary keys is empty if that cluster stores only exact keys."""
    founded = create_or_read(tmp_path, "carts", arguments())
    identity_of(tmp_path, "n2", cluster_id=b"x" * 16)
    undo(founded)
    assert (tmp_path / "n2" / identities.PATH).exists()


def test_silent_machine_is_not_asked_again_without_the_cluster_id(tmp_path: Path) -> None:
    def do_on(machine: str, act: Any, where: Any, *more: Any) -> Any:
        assert more
        raise UnavailableError(1, 0, "the machine does not answer") from TimeoutError()

    with pytest.raises(UnavailableError):
        create_or_read(tmp_path, "carts", arguments()).placement([""], do_on)


def test_start_ignores_the_view_in_a_node_directory_of_another_cluster(tmp_path: Path) -> None:
    stored = create_or_read(tmp_path, "carts", arguments())
    for name, cluster_id in (("n1", stored.config.cluster_id), ("n2", b"x" * 16)):
        identity_of(tmp_path, name, cluster_id=cluster_id)
        record = MemberRecord(bytes(14), 0, cluster_id[:8], NODE_ROLE, f"known-to-{name}", "h", 7)
        save_view(RealDisk(tmp_path / name), View().with_records([record]))

    def added(do_on: Any) -> set[str]:
        return {one.name for one in stored.placement([""], do_on).view.nodes().values()}

    assert added(do_here) == {"known-to-n1"}


def test_listen_address_of_another_machine_is_refused() -> None:
    check_host("127.0.0.1")
    for host in ("203.0.113.7", "no.such.host.invalid"):
        with pytest.raises(BadRequestError, match="address of this machine"):
            check_host(host)


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        (arguments(nodes="3"), "nodes is '3', which is str; give a whole number"),
        (arguments(nodes=True), "nodes is True"),
        (arguments(zones="ab"), "zones is 'ab', which is str; give a list of names"),
        (arguments(weights=("1", 1)), "give a list of numbers"),
        (arguments(zones=5), "zones is 5, which is int"),
        (arguments({"n": "3"}), "n is '3'"),
        (arguments({"times": {"timeout_s": "2"}}), r"times\['timeout_s'\] is '2'"),
        (arguments({"limits": 5}), "give a dict of numbers by name"),
    ],
    ids=lambda one: one if isinstance(one, str) else "said",  # a repr differs between workers
)
def test_setting_of_wrong_type_is_refused(wrong: StartArguments, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        wrong.plain()
    OLD.plain()


def test_start_refuses_node_weights_given_as_an_iterator_and_asks_for_a_list() -> None:
    """An iterator is refused, because validation would consume it."""
    with pytest.raises(WrongTypeError, match="which is tuple_iterator; give a list of numbers"):
        arguments(weights=iter((1, 2, 1))).plain()  # type: ignore[arg-type]


def test_unwritable_directory_is_refused(tmp_path: Path) -> None:
    """A directory that cannot be written is refused, even for root."""
    check_writable(tmp_path / "not" / "there" / "yet")
    assert list(tmp_path.iterdir()) == [], "the check must leave no files"
    read_only = "/System" if sys.platform == "darwin" else "/proc"
    with pytest.raises(DataDirectoryError, match=f"nothing can be written in {read_only}"):
        check_writable(Path(read_only, "carts"))


@pytest.mark.parametrize(("reason", "starts"), [(errno.ENOSPC, True), (errno.EROFS, False)])
def test_full_disk_does_not_prevent_start_of_existing_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: int, starts: bool
) -> None:
    def full(**_: Any) -> Any:
        raise OSError(reason, os.strerror(reason))

    monkeypatch.setattr("dynamo_ray.cluster.starting.preparing.TemporaryFile", full)
    with pytest.raises(DataDirectoryError, match="nothing can be written"):
        check_writable(tmp_path)
    identity_of(tmp_path, "n1")
    with nullcontext() if starts else pytest.raises(DataDirectoryError):
        check_writable(tmp_path)


@pytest.mark.extended
def test_running_node_is_detected_by_its_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(founding, "UNDO_S", 0.1)
    identity_of(tmp_path, "n2")
    assert not is_running(tmp_path)
    disk = RealDisk(tmp_path / "n2")
    disk.lock("LOCK")
    assert is_running(tmp_path)
    disk.close()
    assert not is_running(tmp_path)


def test_directory_with_only_leftovers_can_take_a_new_cluster(tmp_path: Path) -> None:
    (folder := tmp_path / "carts").mkdir()
    litter(folder)
    assert check_start(folder, "carts", arguments()) is None


@pytest.mark.parametrize("how", ["interrupted", "founded", "used by an earlier release"])
def test_nodes_are_new_again_only_after_an_interrupted_first_start(tmp_path, how):
    arguments = StartArguments({}, 3, (), ())
    created = create_or_read(tmp_path, "carts", arguments)
    (tmp_path / "n1").mkdir()
    if how == "founded":
        founding.note_founded(created)
    elif how != "interrupted":
        (segment := tmp_path / "n1" / segment_path(1)).parent.mkdir(exist_ok=True)
        segment.write_bytes(bytes(1000))
    again = founding.founded_anew(create_or_read(tmp_path, "carts", arguments))
    assert again.config == created.config and (tmp_path / "CLUSTER.json").exists()
    assert again.is_new == (how == "interrupted") != (tmp_path / "n1").exists()
