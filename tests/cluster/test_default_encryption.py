"""A cluster is encrypted by default as it enters a network, and otherwise keeps its mode."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dynamo_ray import actors
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.cluster.finding.choice import Choice
from dynamo_ray.cluster.starting import launch, preparing, start_plan
from dynamo_ray.cluster.starting.start_arguments import StartArguments, check_stays_private
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import BadRequestError, DataDirectoryError

PLAIN = StartArguments({}, 3, (), ())
MACHINES = [Machine(f"m{i}", "", f"192.0.2.{i}") for i in (1, 2, 3)]
NETWORK = "192.0.2.1"


def start(folder, host=None, last_host=None, **given):
    """Return the mode with which members would start, whose nodes last listened at `last_host`."""
    records = [MemberRecord(b"1", 1, bytes(8), "node", "n1", last_host, 1)] if last_host else []
    rows = View().with_records(records).to_rows()
    arguments = preparing.listening_at(replace(PLAIN, **given), folder, host, lambda *_: rows)
    return preparing.create_or_read(folder, "carts", arguments).encrypt


@pytest.mark.parametrize(
    ("where", "mode"),
    [
        ({}, ""),
        *(({"host": host}, "") for host in ("127.0.0.1", "127.0.0.2", "::1", "localhost")),
        *(({"host": host}, "secret") for host in (NETWORK, "0.0.0.0", "::", "2001:db8::1")),
        ({"machines": MACHINES}, "secret"),
    ],
)
def test_new_cluster_is_encrypted_beyond_loopback_unless_that_is_switched_off(
    tmp_path, where, mode
):
    assert start(tmp_path / "default", **where) == mode
    assert start(tmp_path / "off", **where, encrypt="off") == ""
    assert start(tmp_path / "ray", **where, encrypt="ray") == "ray"


@pytest.mark.parametrize("where", [{"host": NETWORK}, {"machines": MACHINES}])
def test_cluster_that_was_on_a_network_keeps_its_mode(tmp_path, where):
    start(tmp_path, **where, encrypt="off")
    assert start(tmp_path, **where, last_host=NETWORK) == ""


@pytest.mark.parametrize("where", [{"host": NETWORK}, {"machines": MACHINES[:1]}])
def test_cluster_that_leaves_loopback_is_encrypted_even_if_its_start_is_interrupted(
    tmp_path, where
):
    assert start(tmp_path) == ""
    assert start(tmp_path, **where, last_host="127.0.0.1") == "secret"
    assert start(tmp_path, **where, last_host=NETWORK) == "secret"


@pytest.mark.parametrize(
    ("before", "given", "has_begun", "mode"),
    [
        ("", "", False, "secret"),
        ("", "off", False, ""),
        ("ray", "", False, "ray"),
        ("", "", True, ""),  # it began with "off"
    ],
)
def test_cluster_is_encrypted_as_it_begins_to_spread(tmp_path, before, given, has_begun, mode):
    start(tmp_path, encrypt=before)
    stored = replace(directory.read_stored(tmp_path), spread=has_begun)
    arguments = preparing.spreading(replace(PLAIN, encrypt=given), stored)
    assert preparing.with_options(stored, arguments).encrypt == mode


@pytest.mark.parametrize("where", [{"host": NETWORK}, {"machines": MACHINES}])
def test_redis_port_in_clear_text_on_a_network_must_be_chosen(tmp_path, where):
    with pytest.raises(SettingsError, match=r"--encrypt DIR.*--encrypt off"):
        start(tmp_path / "new", **where, redis_port=6380)
    assert not (tmp_path / "new").exists()
    assert start(tmp_path / "new", **where, redis_port=6380, encrypt="off") == ""


def test_redis_port_of_a_cluster_on_loopback_does_not_move_to_a_network_unasked(tmp_path):
    assert start(tmp_path, redis_port=6380) == ""
    with pytest.raises(SettingsError, match="--encrypt off"):
        start(tmp_path, NETWORK, last_host="127.0.0.1")
    spreading = preparing.spreading(PLAIN, directory.read_stored(tmp_path))
    with pytest.raises(SettingsError, match="--encrypt off"):
        preparing.check_start(tmp_path, "carts", spreading)


def test_new_coordinator_does_not_take_a_cluster_in_clear_text_to_a_network():
    with pytest.raises(BadRequestError, match="upgrade --encrypt secret"):
        check_stays_private(NETWORK, "127.0.0.1", "")
    check_stays_private(NETWORK, "127.0.0.1", "secret")
    check_stays_private(NETWORK, "192.0.2.2", "")
    check_stays_private("localhost", "127.0.0.1", "")


def test_change_of_the_mode_that_the_next_start_would_undo_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(actors.rolling_restart, "folder_of", lambda observed: tmp_path)
    monkeypatch.setattr(actors.placement, "do_on_each", lambda *call: [])
    observed = SimpleNamespace(place=SimpleNamespace(config=PLAIN.config("carts")))
    with pytest.raises(DataDirectoryError, match="where the cluster was started"):
        upgrading._save_encryption(observed, "secret")


@pytest.mark.parametrize("ray_address", ["", "127.0.0.1:6379"])
@pytest.mark.parametrize(("host", "is_encrypted"), [("127.0.0.1", False), ("0.0.0.0", True)])
def test_plan_of_a_start_follows_the_host(tmp_path, monkeypatch, ray_address, host, is_encrypted):
    monkeypatch.setattr(launch, "with_machines", lambda arguments, *_: arguments)
    monkeypatch.setattr(start_plan, "_warnings", lambda *_: [])
    choice = Choice("carts", given_dir=tmp_path / "new")
    request = start_plan.Request(choice, PLAIN, host, False, ray_address=ray_address)
    plan = start_plan.plan_members(request)
    assert ("encrypted" in plan.summary) == is_encrypted
    created = preparing.create_or_read(tmp_path / "new", "carts", plan.request.arguments)
    assert bool(created.encrypt) == is_encrypted
