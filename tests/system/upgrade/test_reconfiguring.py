"""Tests of `settings`, `restart` and `start --set`, with a fake Ray and a real CLUSTER.json."""

from dataclasses import replace

import pytest

from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.actors.upgrading import rolling_restart
from dynamo_ray.cluster.changing import reconfiguring, upgrading
from dynamo_ray.cluster.directory import read_stored
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.release import PROTOCOL, VERSION
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import BadRequestError, DataDirectoryError, UnavailableError
from tests.system.upgrade.test_restart_order import FakeCluster, install_fake

ALL = ["n1", "n2", "n3", "c1", "c2"]


def start(folder, **settings):
    return create_or_read(folder, "carts", StartArguments(settings, 3, (), ())).config


class Configured(FakeCluster):
    """A fake cluster whose members keep the config with which they were created."""

    def __init__(self, folder, monkeypatch):
        super().__init__("c1", "c2")
        self.folder = folder
        self.found = {
            n: replace(one, runs=VERSION, level=PROTOCOL) for n, one in self.found.items()
        }
        self.configs = dict.fromkeys(ALL, start(folder))
        monkeypatch.setattr(rolling_restart, "folder_of", lambda _: folder)
        monkeypatch.setattr(placement, "do_on_each", lambda *_: [])
        monkeypatch.setattr(upgrading, "SETTLE_S", 0.0)
        install_fake(monkeypatch, self)

    def observe(self, cluster):
        newest = max(self.configs.values(), key=lambda one: one.revision)
        return replace(super().observe(cluster), configs=dict(self.configs)).aiming_at(newest)

    def restart(self, seen, member, encrypt):
        assert read_stored(self.folder).config == seen.place.config, "it must be saved first"
        self.configs[member.name] = seen.place.config
        super().restart(seen, member, encrypt)


@pytest.fixture
def fake(tmp_path, monkeypatch):
    return Configured(tmp_path, monkeypatch)


def change(force=False, **given):
    return reconfiguring.change("carts", given, force, False, 0.05)


def interrupt(fake, **given):
    fake.broken = "n2"
    with pytest.raises(TimeoutError, match="n2 did not come back with the new settings"):
        change(**given)
    fake.broken, fake.done = "", []
    fake.found["n2"] = replace(fake.found["n2"], state="up")


def test_interrupted_settings_change_is_shown_and_resumed(fake):
    interrupt(fake, r=3)
    assert reconfiguring.current("carts")[1] == ["c1", "c2", "n3"]
    assert [*change(r=3).members] == fake.done == ALL[2:]
    assert not change(r=3).members


def test_next_settings_change_completes_an_interrupted_one(fake):
    interrupt(fake, r=3)
    assert change(times={"timeout_s": 30}).rounds == 2 and fake.done == 2 * ALL
    (config,) = {*fake.configs.values()}
    assert (config.settings.r, config.settings.times.timeout_s) == (3, 30)


@pytest.mark.parametrize(("state", "error"), [("down", UnavailableError), ("up", BadRequestError)])
def test_settings_change_is_refused_if_the_current_settings_of_a_member_cannot_be_read(
    fake, state, error
):
    del fake.configs["n3"]
    fake.found["n3"] = replace(fake.found["n3"], state=state)
    fake.found["n1"] = replace(fake.found["n1"], state="ending")  # restarts without a health check
    with pytest.raises(error, match="n3"):
        change(r=3)
    assert not fake.done and not read_stored(fake.folder).config.revision


def test_change_that_cannot_be_saved_is_refused(fake):
    (fake.folder / "CLUSTER.json").unlink()
    with pytest.raises(DataDirectoryError):
        change(r=3)


def test_settings_change_that_weakens_a_guarantee_needs_force(fake):
    with pytest.raises(SettingsError, match="miss an acknowledged write"):
        change(r=1)
    assert not fake.done
    assert change(True, r=1).changes == {"r": (2, 1)}


def test_cluster_restart_keeps_changed_settings_and_refuses_to_lower_durability_or_size_limits(
    fake,
):
    change(durability="synced", limits={"key_bytes": 2000})
    for old in ({"durability": "written"}, {"limits": {"key_bytes": 1024}}, {"w": 3}):
        with pytest.raises(SettingsError):
            start(fake.folder, **old)
    assert start(fake.folder) == fake.configs["n1"]
    config = start(fake.folder, r=3)
    assert (config.settings.r, config.revision) == (3, 2)
    assert read_stored(fake.folder).config == config


@pytest.mark.parametrize(("names", "order"), [(None, ALL), (["c2", "n3"], ["n3", "c2"]), ([], [])])
def test_only_the_named_members_are_restarted(fake, names, order):
    assert [*reconfiguring.restart("carts", names, False, 5).members] == fake.done == order


@pytest.mark.parametrize("other", [{"runs": "0.1.0"}, {"installed": "9.0"}])
def test_restart_is_refused_if_it_would_change_a_members_release(fake, other):
    fake.found["n1"] = replace(fake.found["n1"], **other)
    with pytest.raises(BadRequestError):
        reconfiguring.restart("carts", ["n1"], False, 5)
    assert not fake.done
