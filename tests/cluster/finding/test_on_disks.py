"""Tests of a cluster on several machines that has lost its CLUSTER.json."""

import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest

import dynamo_ray
from dynamo_ray.actors.fleet import ClusterInfo
from dynamo_ray.actors.ray_state import copy_updates
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.finding import on_disks
from dynamo_ray.cluster.starting import launch
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.secret_shares import combine, secret_id, share_of
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.profiles.copies import COPY_FILE, read_copy
from dynamo_ray.ray_adapter import ray_internals
from tests.cluster.test_disks import RAY, Hosts

NEW = b"\0new" * 8


class Started(Exception):
    pass


class Disks(Hosts):
    """A stopped cluster whose nodes on a, b and c have saved their copies."""

    def __init__(self, root, patch, spread):
        super().__init__(root, patch)
        patch.setattr(ray_internals, "kv_put", lambda _, text, *__: setattr(self, "latest", text))
        patch.setattr(launch, "start_members", self._start_members)
        patch.setattr(on_disks, "JOIN_S", 0)
        self.create(spread)
        self.first, self.latest = directory.read_stored(self.folder), None
        for host in "abc":
            self.run_node(host)
        self.save(directory.keep_all)

    def _start_members(self, stored, *_):
        raise Started(stored)

    def copy(self, host):
        return self.root / host / "data" / COPY_FILE

    def run_node(self, host, machine=""):
        info = ClusterInfo(self.first.config, View(), self.first.secrets)
        copy_updates.save(self.copy(host).parent, info.member_spec, machine or host, self.latest)

    def save(self, keep, *args):
        assert not directory.save_anywhere([self.folder], keep, self.first.config.cluster_id, *args)

    def lose_head(self):
        shutil.rmtree(self.folder)

    def started(self, name="far", **options):
        with pytest.raises(Started) as raised:
            dynamo_ray.start(name, data_dir=self.folder, ray_address=RAY, **options)
        return raised.value.args[0]


@pytest.fixture(params=[False, True], ids=["labels", "spread"])
def disks(tmp_path, monkeypatch, request):
    return Disks(tmp_path, monkeypatch, request.param)


@pytest.mark.extended
def test_start_restores_the_file_with_changes_from_before_and_after_its_loss(disks):
    disks.save(directory.keep_secrets, [NEW, *disks.first.secrets])
    disks.lose_head()
    disks.save(directory.keep_rate_limits, {"limits.repair_bytes": 1 << 21})
    stored = disks.started()
    assert stored.config.settings.limits.repair_bytes == 1 << 21
    assert stored.config.cluster_id == disks.first.config.cluster_id
    stored = replace(stored, started_in="")  # it is saved once the members are up
    assert stored == replace(disks.first, config=stored.config, secrets=[NEW, *disks.first.secrets])
    assert stored == directory.read_stored(disks.folder)


def test_one_disk_has_no_secret_and_never_a_second_share(disks):
    before = disks.copy("a").read_text()
    assert disks.first.secrets[0].hex() not in before + disks.latest
    assert disks.copy("a").stat().st_mode & 0o777 == 0o600
    disks.run_node("a", "renamed")
    assert disks.copy("a").read_text() == before


def save_shares(disks, patch, hosts, uses_token, mode=""):
    patch.setattr(ray_internals, "uses_token", lambda: uses_token)
    patch.setenv("RAY_AUTH_MODE", mode)
    patch.setenv("RAY_AUTH_TOKEN", "right")
    for host in hosts:
        disks.run_node(host)


def secret_on_disks(disks):
    wanted = secret_id(disks.first.secrets[0])
    shares = {host: read_copy(disks.copy(host).parent).shares[wanted] for host in "abc"}
    return combine(wanted, {host: int(one, 16) for host, one in shares.items()})


@pytest.mark.extended
@pytest.mark.parametrize("token", ["right", "other"])
@pytest.mark.parametrize("uses_token, mode", [(True, "token"), (True, ""), (None, "")])
def test_all_disks_give_the_secret_only_with_rays_token(
    disks, monkeypatch, token, uses_token, mode
):
    save_shares(disks, monkeypatch, "abc", False)
    assert secret_on_disks(disks) == disks.first.secrets[0]
    save_shares(disks, monkeypatch, "abc", uses_token, mode)
    assert secret_on_disks(disks) is None
    disks.lose_head()
    monkeypatch.setenv("RAY_AUTH_TOKEN", token)
    assert (disks.started().secrets == disks.first.secrets) == (token == "right")


def test_emptied_token_file_does_not_expose_the_shares(disks, monkeypatch):
    save_shares(disks, monkeypatch, "", True)
    monkeypatch.delenv("RAY_AUTH_TOKEN")
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", "/dev/null")
    for host in "abc":
        disks.run_node(host)
    assert secret_on_disks(disks) is None


@pytest.mark.extended
@pytest.mark.parametrize("rewritten", ["", "a"])
def test_unencrypted_shares_give_the_secret_in_a_ray_with_a_token(disks, monkeypatch, rewritten):
    save_shares(disks, monkeypatch, "abc", False)
    save_shares(disks, monkeypatch, rewritten, True)
    disks.copy("c").unlink()
    disks.lose_head()
    assert disks.started().secrets == disks.first.secrets


def test_any_two_intact_shares_give_the_secret():
    shares = {"a": 7, "b": share_of(NEW, "b")}
    assert combine(secret_id(NEW), shares) is None
    assert combine(secret_id(NEW), shares | {"c": share_of(NEW, "c")}) == NEW


@pytest.mark.extended
@pytest.mark.parametrize("stale", ["a", "ab"])
def test_stale_disks_do_not_bring_back_a_retired_secret(disks, stale, caplog):
    old = {host: disks.copy(host).read_text() for host in stale}
    disks.save(directory.keep_secrets, [NEW])
    disks.lose_head()
    for host, text in old.items():
        disks.copy(host).write_text(text)
    [secret] = disks.started().secrets
    assert secret not in disks.first.secrets
    assert (secret == NEW) == (stale == "a") == ("it has a new one" not in caplog.text)


@pytest.mark.extended
def test_shares_of_a_minority_and_of_a_former_machine_are_not_trusted(disks):
    disks.add_node("d", "n3", disks.first.config.cluster_id, View())
    disks.run_node("d")
    disks.lose_head()
    for host in "bc":
        shutil.rmtree(disks.copy(host).parent)
    assert disks.started().secrets != disks.first.secrets


@pytest.mark.extended
def test_old_disk_of_the_head_is_brought_up_to_date(disks, tmp_path):
    old = shutil.copytree(disks.folder, tmp_path / "old")
    disks.save(directory.keep_secrets, [NEW])
    disks.lose_head()
    old.rename(disks.folder)
    disks.save(directory.keep_all)
    assert disks.started().secrets == [NEW]


@pytest.mark.extended
@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize("has_new_head", [False, True])
def test_file_from_a_backup_does_not_undo_a_change_of_the_secret(disks, is_revoked, has_new_head):
    secrets = [NEW] if is_revoked else [NEW, *disks.first.secrets]
    disks.save(directory.keep_secrets, secrets)
    if has_new_head:
        disks.lose_head()
        disks.started()
    directory.write_stored(disks.first)
    assert disks.started().secrets == secrets


@pytest.mark.extended
def test_start_waits_for_the_machines_that_have_the_missing_shares(disks, monkeypatch):
    disks.lose_head()
    for host in "bc":
        disks.copy(host).unlink()
    clock = SimpleNamespace(monotonic=iter(range(99)).__next__, sleep=lambda _: disks.run_node("b"))
    monkeypatch.setattr(on_disks, "time", clock)
    monkeypatch.setattr(on_disks, "JOIN_S", 9)
    assert disks.started().secrets == disks.first.secrets


@pytest.mark.extended
def test_edit_of_the_current_file_wins_over_the_copies(disks):
    directory.write_stored(replace(disks.first, secrets=[NEW]))
    assert disks.started().secrets == [NEW]


def test_damaged_copy_is_ignored_and_its_node_mends_it(disks):
    disks.save(directory.keep_machines, {"follow_machines": 77.0})
    before = disks.copy("a").read_text()
    disks.copy("a").write_text(before.replace("77.0", "78.0"))
    assert read_copy(disks.copy("a").parent) is None
    disks.run_node("a")
    assert disks.copy("a").read_text() == before


def test_refused_start_leaves_no_file(disks):
    disks.lose_head()
    with pytest.raises(SettingsError, match="was created with"):
        disks.started(partitions=32)
    with pytest.raises(dynamo_ray.DataDirectoryError, match="check the name"):
        disks.started("other")
    for host in "abc":  # as an earlier release left them
        disks.copy(host).unlink()
    with pytest.raises(dynamo_ray.DataDirectoryError, match=r"no CLUSTER\.json was found"):
        disks.started(spread=disks.first.spread)
    assert not disks.folder.exists()


@pytest.mark.parametrize("is_lost", [False, True])
def test_deletion_removes_the_copies(disks, is_lost):
    if is_lost:
        disks.lose_head()
    disks.delete()
    assert not disks.files() and not disks.folder.exists()


def test_undoing_a_start_removes_the_copy(disks):
    directory.set_nodes_aside([disks.copy("a").parent / "n1"])
    assert not disks.copy("a").exists()
