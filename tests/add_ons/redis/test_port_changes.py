"""Tests of setting the Redis port: its validation, and how it is kept, with a fake Ray."""

import socket
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import dynamo_ray
from dynamo_ray.actors import fleet
from dynamo_ray.actors.calls import replies
from dynamo_ray.actors.ray_cluster import attaching, placement
from dynamo_ray.add_ons.redis import port_setting
from dynamo_ray.add_ons.redis.admin import port_changes
from dynamo_ray.cluster.directory import keep_encryption, redis_port_in, save_defaults
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.protocols import FIRST_REVISION
from dynamo_ray.errors import BadRequestError
from tests.monitor.samples import coordinator, with_redis

HOST = "127.0.0.1"


def given(**options) -> StartArguments:
    return StartArguments({}, None, (), (), **options).plain()


def start(folder: Path, **options):
    """Do what `start` does with the Redis port, and return the stored cluster."""
    arguments = given(**options)
    stored = port_changes.to_start_with(create_or_read(folder, "x", arguments), arguments)
    port_changes.publish(stored)
    save_defaults(stored)
    return stored


def free_port() -> int:
    with socket.create_server((HOST, 0)) as one:
        return one.getsockname()[1]


@pytest.fixture
def taken():
    with socket.create_server((HOST, 0)) as one:
        yield one.getsockname()[1]


@pytest.fixture(autouse=True)
def store(monkeypatch, tmp_path) -> dict:
    """Replace Ray's key-value store with a dict."""
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    kept: dict = {}
    fake = SimpleNamespace(
        _internal_kv_get=lambda key, namespace: kept.get(key),
        _internal_kv_put=lambda key, value, **_: kept.update({key: value}),
    )
    monkeypatch.setitem(sys.modules, "ray.experimental.internal_kv", fake)
    return kept


class FakeCluster:
    """A running cluster of one node and one coordinator, which obeys the setting at once."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.config = folder, start(folder).config
        self.node = {"state": "up", "data_dir": str(folder / "n1")}
        self.answers = True

    @property
    def port(self):
        return port_setting.read(self.config.cluster_id)

    def locate(self, cluster):
        roles = {"n1": "node", "c1": "coordinator"}
        view = View().with_records(
            MemberRecord(b"1", FIRST_REVISION, bytes(8), role, name, HOST, 7)
            for name, role in roles.items()
        )
        return fleet.ClusterInfo(self.config, view, [b"s"])

    def members(self, cluster, *roles):
        call = SimpleNamespace(remote=lambda function, *args: function(None, *args))
        return dict.fromkeys(["c1"] if roles else ["n1", "c1"], SimpleNamespace(__ray_call__=call))

    def describe(self, handles, timeout_s):
        off = coordinator(address=f"{HOST}:7")
        c1 = with_redis("c1", HOST, port=self.port) if self.port else off
        known = {"n1": self.node, "c1": c1 if self.answers else {"state": "down"}}
        return {name: known[name] for name in handles}


@pytest.fixture
def fake(monkeypatch, tmp_path) -> FakeCluster:
    cluster = FakeCluster(tmp_path / "x")
    for module, name in (
        (fleet.lookup, "locate"),
        (fleet.registry, "members"),
        (fleet.polling, "describe"),
    ):
        monkeypatch.setattr(module, name, getattr(cluster, name))
    monkeypatch.setattr(fleet.announcing, "announce_settings", lambda _: None)
    monkeypatch.setattr(attaching, "ray_address", lambda: f"{HOST}:1")
    monkeypatch.setattr(replies, "replies", lambda calls, timeout_s: calls)
    monkeypatch.setattr(placement, "do_on_each", lambda *_: [False])
    monkeypatch.setattr(port_changes, "APPLY_S", 0.0)
    return cluster


@pytest.mark.parametrize("port", [0, -1, 65_536, 1.5, "6379", "", True, [6379]])
def test_invalid_port_is_refused(port) -> None:
    with pytest.raises((ValueError, TypeError), match='give a number from 1 to 65535, or "off"'):
        dynamo_ray.start("x", redis_port=port)


def test_redis_port_setting_survives_restarts_until_it_is_changed(tmp_path, store) -> None:
    folder = tmp_path / "x"
    cluster_id = start(folder).config.cluster_id
    assert not store and "redis_port" not in (folder / "CLUSTER.json").read_text()
    for option, port in [(6379, 6379), (None, 6379), (7, 7), ("off", None), (None, None)]:
        assert start(folder, redis_port=option).redis_port == port == port_setting.read(cluster_id)
        assert keep_encryption(folder, cluster_id, "/tls") and redis_port_in(folder) == port


def test_disabled_redis_port_stays_off_at_restart_even_if_ray_still_has_the_old_setting(
    tmp_path, store
) -> None:
    stored = start(tmp_path / "x", redis_port=6379)
    save_defaults(replace(stored, redis_port=None))  # switched off in another Ray cluster
    start(tmp_path / "x")
    assert port_setting.read(stored.config.cluster_id) is None


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"encrypt": "secret", "redis_port": 6379}),
        ({"encrypt": "secret"}, {"redis_port": 6379}),
        ({"redis_port": 6379}, {"encrypt": "secret"}),
    ],
)
def test_start_refuses_a_redis_port_if_the_cluster_encrypts_without_certificates(
    tmp_path, first, second
) -> None:
    start(tmp_path / "x", **first)
    with pytest.raises(dynamo_ray.SettingsError, match="cannot be combined with encrypt=secret"):
        start(tmp_path / "x", **second)
    assert start(tmp_path / "x", encrypt="secret", redis_port="off").redis_port is None


def test_start_creates_nothing_if_the_redis_port_is_taken(tmp_path, taken, monkeypatch) -> None:
    monkeypatch.setattr(
        "dynamo_ray.actors.ray_cluster.ray_selection.is_chosen", lambda address: False
    )
    monkeypatch.setattr("dynamo_ray.actors.ray_cluster.ray_selection.ensure", pytest.fail)
    with pytest.raises(BadRequestError, match=f"another program uses port {taken} of 127.0.0.1"):
        dynamo_ray.start("x", data_dir=tmp_path / "x", redis_port=taken)
    assert not (tmp_path / "x").exists()
    with pytest.raises(BadRequestError, match=f"Ray's head uses port {taken}; choose another"):
        port_changes.check_free(given(redis_port=taken), HOST, f"{HOST}:{taken}")


def test_port_change_is_stored_in_ray_and_saved_for_the_next_start(fake) -> None:
    port = free_port()
    assert port_changes.change("x", port, dry_run=True).port is None is fake.port
    status = port_changes.change("x", port)
    assert (status.urls, status.problems) == ([f"redis://{HOST}:{port}"], [])
    assert fake.port == port == redis_port_in(fake.folder)
    with socket.create_server((HOST, port)):  # as if held by the coordinator
        assert port_changes.change("x", port) == status
    assert port_changes.change("x", None) == dynamo_ray.RedisStatus()
    assert fake.port is None is redis_port_in(fake.folder)


def test_redis_port_stays_unchanged_if_the_new_port_is_taken(fake, taken) -> None:
    port_changes.change("x", port := free_port())
    with pytest.raises(BadRequestError, match=f"another program uses port {taken}"):
        port_changes.change("x", taken)
    assert fake.port == port == redis_port_in(fake.folder)


def test_redis_port_is_refused_if_tls_uses_the_cluster_secret_instead_of_certificate_files(
    fake,
) -> None:
    fake.node["tls"] = {"by": "secret"}
    with pytest.raises(dynamo_ray.SettingsError, match="cannot be combined with encrypt=secret"):
        port_changes.change("x", free_port())
    assert fake.port is None


def test_disabled_redis_port_stays_off_at_restart_even_if_the_cluster_file_was_not_updated(
    fake, tmp_path
) -> None:
    port_changes.change("x", port := free_port())
    fake.node["data_dir"] = str(tmp_path / "elsewhere" / "n1")
    [problem] = port_changes.change("x", None).problems
    assert "not saved in CLUSTER.json" in problem and "--redis-port off" in problem
    assert redis_port_in(fake.folder) == port
    assert start(fake.folder).redis_port is None is fake.port is redis_port_in(fake.folder)
    assert start(fake.folder, redis_port=port).redis_port == port == fake.port


def test_closing_the_redis_port_reports_a_coordinator_that_does_not_confirm_it(fake) -> None:
    port_changes.change("x", free_port())
    fake.answers = False
    [problem] = port_changes.change("x", None).problems
    assert problem.startswith("c1 did not confirm that the Redis port is off") and not fake.port


def test_coordinator_keeps_polling_the_port_setting_despite_ray_errors(monkeypatch, caplog) -> None:
    answers, served = [None, 7, 7, OSError(), OSError(), 7, 8, None, KeyboardInterrupt()], []

    def read(cluster_id):
        if isinstance(answer := answers.pop(0), BaseException):
            raise answer
        return answer

    monkeypatch.setattr(port_setting, "read", read)
    monkeypatch.setattr("dynamo_ray.process.polling.POLL_S", 0)
    with pytest.raises(KeyboardInterrupt):
        port_setting.follow(b"id", served.append)
    assert served == [7, 8, None] and len(caplog.records) == 1
