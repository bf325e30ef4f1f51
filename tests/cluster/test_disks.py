"""Tests of what commands write and delete on several machines, with a directory for each."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.actors import disk_names, fleet
from dynamo_ray.actors.ray_cluster import attaching, placement, ray_selection
from dynamo_ray.cluster.finding import running
from dynamo_ray.cluster.starting import launch
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.storage import identity
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.views import save_view

RAY = "127.0.0.1:1"


class Hosts:
    """A fake Ray with the hosts a to e. A command is interrupted after `tasks_left` tasks."""

    def __init__(self, root: Path, patch: pytest.MonkeyPatch) -> None:
        self.root, self.folder, self.tasks_left = root / "hosts", root / "data", -1
        keys = "NodeID", "NodeManagerAddress", "NodeManagerHostname"
        nodes = [dict.fromkeys(keys, one) | {"Labels": {}, "Resources": {}} for one in "abcde"]
        for host in "abcde":
            (self.root / host).mkdir(parents=True)
        fakes = {
            "_alive": lambda: nodes,
            "draining_nodes": set,
            "_is_reachable": lambda _: True,
            "scheduling": SimpleNamespace(task=lambda act, where: self._task(where, act)),
            "replies": lambda calls, _: calls,
            "machines": lambda: [Machine(one, "", one) for one in "abcde"],
            "_disks": {},
            "_found": {},
            "_planned": {},
        }
        for name, fake in fakes.items():
            patch.setattr(placement, name, fake)
        patch.setattr("ray.get", lambda result, timeout: result)
        patch.setattr("dynamo_ray.actors.pods.risks.disk_warnings_by_ray_node", lambda _: {})
        patch.setattr(attaching, "attach_ray", lambda *_: None)
        patch.setattr(fleet.registry, "member_names", lambda *_: [])
        patch.setattr(attaching, "ray_address", lambda: RAY)
        patch.setattr(ray_selection, "ensure", lambda *_: False)
        patch.setattr(running, "is_connected", lambda: False)
        patch.setenv("DYNAMO_RAY_HOME", str(root / "home"))

    def _task(self, where: dict[str, Any], act: Any) -> Any:
        [selector] = where["label_selector"].values()
        host = self.root / selector.removeprefix("in(").removesuffix(")")

        def remote(*args: Any) -> Any:
            if not host.exists():
                raise TimeoutError
            result = act(*(host / "data" if one == self.folder else one for one in args))
            self.tasks_left -= 1
            if not self.tasks_left:
                raise KeyboardInterrupt
            return result

        return SimpleNamespace(remote=remote)

    def add_node(self, host: str, name: str, cluster_id: bytes, view: View) -> Path:
        path = self.root / host / "data" / name
        disk = RealDisk(path)
        identity.save(disk, identity.Identity(cluster_id, bytes(8), name, 16, 1))
        save_view(disk, view)
        disk.close()
        return path

    def create(self, spread: bool) -> None:
        """Create a stopped cluster on a, b and c, where c has replaced a machine that is gone."""
        machines = [Machine(name, "", "") for name in ("a", "b", "gone")]
        arguments = StartArguments({"partitions": 16}, None, (), (), machines, spread=spread)
        config = create_or_read(self.folder, "far", arguments).config
        new = MemberRecord(b"1", 1, bytes(8), "node", "n4", "h", 1, machine="c")
        view = View(removals={config.member("n3").node: new.member}).with_records([new])
        for host, name in (("a", "n1"), ("b", "n2"), ("c", "n4")):
            node = self.add_node(host, name, config.cluster_id, view)
            disk_names.inspect(node.parent, host * spread)

    def delete(self) -> None:
        dynamo_ray.delete_cluster("far", data_dir=self.folder, ray_address=RAY)

    def start(self, **options: Any) -> None:
        dynamo_ray.start("far", data_dir=self.folder, ray_address=RAY, spread=True, **options)

    def files(self) -> list[str]:
        return sorted(f"{one.parts[-3]}/{one.name}" for one in self.root.glob("*/data/*"))


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Hosts:
    return Hosts(tmp_path, monkeypatch)


@pytest.mark.extended
@pytest.mark.parametrize("spread", [False, True])
def test_deletion_finishes_after_an_interruption_at_any_step(hosts: Hosts, spread: bool) -> None:
    for step in range(1, 20):
        hosts.create(spread)
        hosts.tasks_left = step
        try:
            hosts.delete()
        except KeyboardInterrupt:
            hosts.delete()
        assert not hosts.files() and not hosts.folder.exists()
    assert hosts.tasks_left > 0


@pytest.mark.parametrize("spread", [False, True])
def test_deletion_keeps_directories_that_may_belong_to_another_cluster(
    hosts: Hosts, spread: bool
) -> None:
    hosts.create(spread)
    foreign = MemberRecord(b"1", 1, b"x" * 8, "node", "n1", "h", 1, machine="d")
    for host, name in (("a", "n7"), ("a", "n8"), ("d", "n1"), ("e", "n2")):
        node = hosts.add_node(host, name, bytes(16), View().with_records([foreign]))
        disk_names.inspect(node.parent, host)
    for damaged in ("a/data/n8", "b/data/n2", "d/data/n1"):
        (hosts.root / damaged / "IDENTITY").write_text("?")
    hosts.delete()
    assert " ".join(hosts.files()) == "a/MACHINE a/n7 a/n8 d/MACHINE d/n1 e/MACHINE e/n2"


@pytest.mark.parametrize("options", [{"n": 6}, {"zones": ["a"]}, {"weights": [1]}])
def test_start_with_invalid_settings_writes_no_file_to_any_disk(
    hosts: Hosts, options: dict[str, Any]
) -> None:
    with pytest.raises(SettingsError):
        hosts.start(**options)
    assert not hosts.files()


def test_failed_start_removes_the_machine_identity_files_that_it_wrote(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        assert hosts.files() == ["a/MACHINE", "b/MACHINE", "c/MACHINE"]
        raise TimeoutError

    monkeypatch.setattr(launch, "start_members", fail)
    with pytest.raises(TimeoutError):
        hosts.start(nodes=3)
    assert not hosts.files() and not any(hosts.folder.glob("*"))


def test_new_machine_identity_files_are_rolled_back_if_another_process_wrote_a_conflicting_one(
    hosts: Hosts,
) -> None:
    planned = placement.spread_machines(str(hosts.folder))
    disk_names.inspect(hosts.root / "b/data", "other")
    with pytest.raises(dynamo_ray.DataDirectoryError, match="machines at b could not"):
        placement.name_disks(str(hosts.folder), planned)
    assert hosts.files() == ["b/MACHINE"]
