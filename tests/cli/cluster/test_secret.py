"""Tests of `token`, and of commands and saved tokens around a change of the secret."""

from dataclasses import replace

import pytest

import dynamo_ray
from dynamo_ray.cluster.connecting import ConnectArguments
from dynamo_ray.profiles.files import load_profile, save_profile
from tests.server.new_secret import NEW, hand_out, members
from tests.support.loopback import until

PARTITIONS = 16
pytestmark = pytest.mark.extended


def test_commands_with_the_read_only_token_only_read(dr, carts, tmp_path, monkeypatch):
    assert dr("token").out.decode().strip() == carts.cluster.token
    assert dr("put", "k", "v", "-w", "3").code == 0
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", dr("token", "--read-only", "--json").json["token"])
    for command in (["get", "k"], ["keys"], ["verify"], ["where", "k"], ["dump", "-"]):
        assert dr(*command).code == 0, command
    backup = ["backup", "create", str(tmp_path / "backups")]
    for command in (["put", "k", "w"], ["repair", "run"], ["token"], backup):
        done = dr(*command)
        assert done.code == 2 and "read-only" in done.err, command


def test_a_client_by_name_finds_the_new_token_in_the_profile(fragile):
    cluster = fragile.cluster
    (old,) = cluster.secrets
    with dynamo_ray.connect("fragile") as client:
        fragile.run(hand_out(cluster, [old, NEW, old], [NEW, old], pause_s=0))
        save_profile(replace(load_profile("fragile"), token=cluster.token))
        fragile.run(until(lambda: not any(one.old_secret_users() for one in members(cluster))))
        fragile.run(hand_out(cluster, [NEW], pause_s=0))
        client.put("k", b"v")


def test_arguments_that_an_earlier_release_has_pickled_have_no_origin():
    arguments = object.__new__(ConnectArguments)
    arguments.__setstate__(["carts", None, None, None, "server", "wire", ()])
    assert arguments == ConnectArguments("carts")
