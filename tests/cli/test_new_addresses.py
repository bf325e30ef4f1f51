"""Tests that commands find a cluster after its addresses and that of Ray's head have changed."""

from dataclasses import replace

import pytest

import dynamo_ray
from cli.attach import connect_ray
from dynamo_ray.actors.ray_cluster import address_lookup
from dynamo_ray.cluster import connecting
from dynamo_ray.cluster.finding import in_ray, running, signs
from dynamo_ray.profiles.files import Profile, load_profile, save_profile
from tests.cli.fake_ray import kept

pytestmark = pytest.mark.extended

OLD_HEAD, NEW_HEAD, GONE = "localhost:1", "localhost:2", ["127.0.0.1:1"]


@pytest.fixture
def answer(served, at_home, monkeypatch):
    """The answer of a fake Ray at a new address, about a cluster whose profile is out of date."""
    cluster_id, token = served.cluster.config.cluster_id.hex(), served.cluster.token
    known = {"charter": {"name": "carts", "cluster_id": cluster_id}, "ray_address": NEW_HEAD}
    known |= {"addresses": served.address, "token": token}
    kept(at_home, "carts")
    save_profile(Profile("carts", cluster_id, GONE, token, str(at_home / "data/carts"), OLD_HEAD))
    monkeypatch.setattr(address_lookup, "_call", lambda *_: known)
    monkeypatch.setattr(address_lookup, "_is_closed", lambda address: address == OLD_HEAD)
    monkeypatch.setattr("dynamo_ray.profiles.files._found", {})
    monkeypatch.setattr(connecting.locations, "is_connected", lambda: False)
    for module in running, signs:  # as when connections time out
        monkeypatch.setattr(module, "any_listening", lambda _: True)
    connect = connecting.sessions._session

    async def without_waiting(arguments, location, members_only):
        if location.addresses == GONE:
            raise dynamo_ray.ClusterNotFoundError("no cluster answers")
        return await connect(arguments, location, members_only)

    monkeypatch.setattr(connecting.sessions, "_session", without_waiting)
    return known


@pytest.mark.parametrize("has_variable", [False, True])
@pytest.mark.parametrize(
    "line", ["put k v -c carts", "metrics -c carts", "clusters", "start carts --exist-ok"]
)
def test_command_asks_ray_and_saves_the_answer(dr, answer, line, has_variable, monkeypatch):
    if has_variable:
        monkeypatch.setenv("RAY_ADDRESS", NEW_HEAD)
    assert dr(*line.split()).code == 0
    saved = load_profile("carts")
    assert (saved.addresses, saved.ray_address) == (answer["addresses"], NEW_HEAD)


def test_program_finds_the_cluster_by_name(answer):
    with dynamo_ray.connect("carts") as client:
        assert client.get("none").value is None


def test_commands_that_need_ray_join_the_new_head(answer):
    assert connect_ray(load_profile("carts")) == NEW_HEAD


def test_given_token_is_not_replaced_by_the_one_from_ray(dr, answer):
    assert dr("get", "k", "-c", "carts", "--token", "wrong").code == 7


def test_other_cluster_of_the_same_name_is_not_used(dr, answer):
    answer["charter"]["cluster_id"] = "other"
    assert dr("put", "k", "v", "-c", "carts").code == 7
    assert load_profile("carts").addresses == GONE


def test_head_with_a_new_address_is_not_called_lost(dr, answer, served):
    name = answer["charter"]["name"] = served.cluster.config.name
    save_profile(replace(load_profile("carts"), name=name, addresses=served.address))
    assert dr("status", "-c", name, "--json").json["ray_head_lost"] == ""


def test_start_uses_the_ray_that_replaced_the_old_one(dr, answer, fake):
    del answer["charter"]
    assert in_ray.has_ended(load_profile("carts"))
    assert dr("start", "carts").code == 0
    assert fake.started[0][1]["ray_address"] == NEW_HEAD


def test_start_is_refused_while_members_outlive_their_ray(dr, answer, fake):
    del answer["charter"]
    save_profile(replace(load_profile("carts"), addresses=answer["addresses"]))
    assert not in_ray.has_ended(load_profile("carts"))
    assert "running already" in dr("start", "carts").err and not fake.started


def test_cluster_whose_actors_wait_for_their_pods_has_not_ended(answer):
    del answer["charter"]
    answer["has_actors"] = True
    assert not in_ray.has_ended(load_profile("carts"))


@pytest.mark.parametrize("has_variable", [False, True])
def test_another_release_that_only_ray_leads_to_is_refused_and_not_taken_for_absent(
    dr, answer, has_variable, monkeypatch
):
    if has_variable:
        monkeypatch.setenv("RAY_ADDRESS", OLD_HEAD)
        monkeypatch.setattr(address_lookup, "_is_closed", lambda _: False)
    del answer["charter"]
    answer.update(has_actors=True, has_other_release=True, problem="they cannot work together")
    with pytest.raises(dynamo_ray.AuthenticationError, match=r"cannot work together$"):
        dynamo_ray.connect("carts")
    assert dr("get", "key", "-c", "carts").code == 8
