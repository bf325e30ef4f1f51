"""Tests of what `start --spread` checks and saves for a stopped cluster on one machine."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.actors import disk_names
from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.changing import spread_checks, spreading
from dynamo_ray.cluster.starting import preparing
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.machines import MACHINE, RAY_MARKET, Disk, RayNode
from dynamo_ray.core.release import OWN
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import DynamoError

PLAIN = StartArguments({"partitions": 16}, None, (), ())
SPREAD = replace(PLAIN, spread=True, encrypt="ray")


class FakeRay:
    """Ray's `nodes`, the `answers` of tasks by function name, and the `named` machines."""

    def __init__(self, folder: Path) -> None:
        self.stored = preparing.create_or_read(folder, "c", PLAIN)
        self.nodes = [RayNode("h", {}, "h", True, disk_names.inspect(folder))]
        self.nodes += [RayNode(one, {}, one, False, Disk("", one)) for one in "abc"]
        self.named: list[Any] = []
        version, level = OWN
        self.answers: dict[str, Any] = {
            "installed": {"installed": version, "installed_level": level},
            "node_folders": [],
            "tried": {"problem": "", "authority": ""},
        }

    def do_on(self, machine: str, function: Any, *args: Any, is_slow: bool = False) -> Any:
        return self.answers[function.__name__] if machine else function(*args)


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeRay:
    fake = FakeRay(tmp_path / "data")
    monkeypatch.setattr(placement, "inspected", lambda _: fake.nodes)
    monkeypatch.setattr(placement, "name_disks", lambda _, new: fake.named.extend(new))
    for name, value in {"do_on": fake.do_on, "_alive": list, "_found": {}, "_planned": {}}.items():
        monkeypatch.setattr(placement, name, value)
    return fake


def test_nodes_get_the_first_machine_but_the_config_and_the_secret_stay(fake: FakeRay) -> None:
    spreading.prepare_start(fake.stored, SPREAD)
    after = preparing.to_spread(fake.stored.folder, "c", SPREAD)
    assert after and (after.config, after.secrets) == (fake.stored.config, fake.stored.secrets)
    (first,), ring = fake.named, after.placement([""], directory.do_here).ring
    assert first.address == "h" and {one.machine for one in ring.members} == {first.name}


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        ({"installed": {"installed": "0.6.0"}}, "not installed on every machine"),
        ({"node_folders": [Path("n1")]}, "has a node's data"),
        ({"tried": {"problem": "no certificate"}}, "no certificate"),
        ({}, "not in that Ray cluster"),
    ],
)
def test_refusal_changes_nothing(fake: FakeRay, answer: dict[str, Any], text: str) -> None:
    fake.answers |= answer
    fake.nodes = fake.nodes if answer else fake.nodes[1:]
    with pytest.raises((DynamoError, SettingsError), match=text):
        spreading.prepare_start(fake.stored, SPREAD)
    assert directory.read_stored(fake.stored.folder) == replace(fake.stored, is_new=False)
    assert not fake.named


@pytest.mark.parametrize(
    "labels", [[{}, {}, {}, {RAY_MARKET: "spot"}], [{}, {MACHINE: "a"}, {MACHINE: "b"}, {}]]
)
def test_spot_and_unlabelled_workers_get_no_data(fake: FakeRay, labels: list[Any]) -> None:
    fake.nodes = [replace(one, labels=own) for one, own in zip(fake.nodes, labels, strict=True)]
    assert {one.address for one in spread_checks.find(fake.stored, SPREAD).machines} == {*"hab"}


def test_encryption_and_ports_outlast_an_interruption_before_any_member_starts(
    fake: FakeRay,
) -> None:
    spreading.prepare_start(fake.stored, replace(SPREAD, ports="7400-7499", node_memory="2GB"))
    after = preparing.create_or_read(fake.stored.folder, "c", PLAIN)
    assert (after.encrypt, after.ports, after.node_memory) == ("ray", "7400-7499", "2GB")


def test_missing_zones_are_named_before_the_spread(
    fake: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(placement, "do_on_each", lambda *_: [])
    (warning,) = spread_checks.find(fake.stored, SPREAD).warnings(fake.stored)
    assert warning.startswith("a, b, c: the zone is unknown")


def test_risks_name_plain_text_and_the_redis_port(fake: FakeRay) -> None:
    assert not spread_checks.risks(fake.stored, SPREAD)
    plain, port = spread_checks.risks(replace(fake.stored, redis_port=6380), PLAIN)
    assert "without encryption" in plain and "6380" in port


def test_node_without_a_machine_name_refuses_a_disk_without_one(tmp_path: Path) -> None:
    with pytest.raises(DynamoError, match="is missing"):
        disk_names.check(tmp_path, "")
