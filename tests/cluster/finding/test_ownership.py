"""Tests that a handle or a profile leads only to its own cluster, if another has the same name."""

import asyncio
import pickle
from contextvars import Context
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from ray import cloudpickle

import dynamo_ray
from dynamo_ray import Cluster, ClusterExistsError, ClusterNotFoundError
from dynamo_ray.actors import fleet
from dynamo_ray.actors.calls import ray_channels
from dynamo_ray.actors.ray_cluster import address_lookup, attaching, ray_selection
from dynamo_ray.cluster import node_changes
from dynamo_ray.cluster.finding import ownership, running
from dynamo_ray.cluster.finding.choice import Choice
from dynamo_ray.cluster.starting import launch
from dynamo_ray.cluster.starting.preparing import create_or_read, notices
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.profiles import locks
from dynamo_ray.profiles.files import Profile, load_profile, note_start, save_profile
from dynamo_ray.wire.keys import client_token
from tests.support.loopback import Threaded
from tests.support.named_clusters import CONFIG, answer_as

pytestmark = pytest.mark.extended

OLD_TOKEN, RAY = client_token(b"o" * 32), "127.0.0.1:1"
REFUSAL = "belongs to another cluster"

# A new method of Cluster needs a line here, or in DESCRIBE_THE_HANDLE.
CALLS = {
    "add_node": [lambda one: one.add_node()],
    "backup": [lambda one: one.backup("backups")],
    "change_settings": [
        lambda one: one.change_settings(r=1, force=True),
        lambda one: one.change_settings(node_memory="1GB"),
        lambda one: one.change_settings(limits={"repair_bytes": 10**6}),
    ],
    "connect": [
        lambda one: one.connect(),
        lambda one: one.connect(coordination="client"),
        lambda one: one.connect(transport="ray"),
    ],
    "drain_node": [lambda one: one.drain_node("n1")],
    "kill_node": [lambda one: one.kill_node("n1")],
    "rebalance": [lambda one: one.rebalance()],
    "redis_url": [lambda one: one.redis_url()],
    "remove_node": [lambda one: one.remove_node("n1")],
    "replace_node": [lambda one: one.replace_node("n1", force=True)],
    "restart": [lambda one: one.restart()],
    "restore": [lambda one: one.restore("backups")],
    "revoke_old_secret": [lambda one: one.revoke_old_secret()],
    "rotate_secret": [lambda one: one.rotate_secret()],
    "scale_coordinators": [lambda one: one.scale_coordinators(1)],
    "scan": [lambda one: list(one.scan()), lambda one: list(one.scan(exact=True))],
    "set_redis_port": [lambda one: one.set_redis_port("off")],
    "settings": [lambda one: one.settings()],
    "snapshot": [lambda one: one.snapshot()],
    "status": [lambda one: one.status()],
    "stop": [lambda one: one.stop()],
    "upgrade": [lambda one: one.upgrade()],
}
DESCRIBE_THE_HANDLE = {"charter", "read_only_token", "token"}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    for name in ("DYNAMO_RAY_TOKEN", "RAY_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with Threaded(tmp_path_factory.mktemp("served"), nodes=3) as threaded:
        yield threaded


@pytest.fixture
def profile(served):
    """The profile `carts`, which is that of a running cluster."""
    cluster_id, token = served.cluster.config.cluster_id.hex(), served.cluster.token
    save_profile(saved := Profile("carts", cluster_id, served.address, token, "", RAY))
    return saved


@pytest.fixture
def old(served, profile, monkeypatch):
    """The handle of a stopped cluster, whose name and ports the running one has taken."""
    info = fleet.ClusterInfo(served.cluster.config, served.cluster.view(), served.cluster.secrets)
    monkeypatch.setattr(address_lookup, "locate", lambda _: info)
    monkeypatch.setattr(ray_selection, "attach_to_ray_of", lambda *_: None)
    monkeypatch.setattr(ownership, "is_connected", lambda: True)
    monkeypatch.setattr(fleet.lookup, "ids_on_roster", lambda _: {profile.cluster_id})
    monkeypatch.setattr(attaching, "attach_ray", lambda *_: pytest.fail("it has gone on to Ray"))
    return Cluster(CONFIG, served.address, OLD_TOKEN)


def test_every_method_of_a_handle_is_walked():
    assert {one for one in dir(Cluster) if one[0] != "_"} == {*CALLS, *DESCRIBE_THE_HANDLE}


@pytest.mark.parametrize("method", CALLS)
def test_old_handle_refuses_the_cluster_that_has_its_name(old, profile, method):
    for call in CALLS[method]:
        with pytest.raises(ClusterNotFoundError, match=REFUSAL):
            call(old)
    assert load_profile("carts") == profile and old.token == OLD_TOKEN


def test_end_of_a_with_block_leaves_that_cluster_alone_and_says_so(old, profile, caplog):
    with old:
        pass
    assert REFUSAL in caplog.text and load_profile("carts") == profile


def test_long_change_ends_when_another_cluster_takes_the_name(monkeypatch):
    def wait_for_transfers(name, *_):
        answer_as(monkeypatch, replace(CONFIG, cluster_id=b"n" * 16))
        node_changes.observe(name)

    monkeypatch.setattr(node_changes, "settle", wait_for_transfers)
    with pytest.raises(ClusterNotFoundError, match=REFUSAL):
        Cluster(CONFIG, [], OLD_TOKEN).rebalance()


def test_channel_through_ray_takes_no_coordinator_of_that_cluster(monkeypatch):
    monkeypatch.setattr(ray_channels, "find", lambda *_: "actor")
    monkeypatch.setattr(ray_channels.RayChannel, "start", lambda _: None)
    channel = ray_channels.ray_channel("carts", SimpleNamespace(name="c1"), cluster_id="aa")
    monkeypatch.setattr(fleet.lookup, "ids_on_roster", lambda _: {"aa"})
    assert channel._find() == "actor"
    monkeypatch.setattr(fleet.lookup, "ids_on_roster", lambda _: {"bb"})
    with pytest.raises(ClusterNotFoundError, match=REFUSAL):
        channel._find()


def test_stop_refuses_if_the_cluster_runs_in_another_ray(served, profile, monkeypatch):
    monkeypatch.setattr(ray_selection, "attach_to_ray_of", lambda *_: None)
    monkeypatch.setattr(attaching, "ray_address", lambda: "127.0.0.1:2")
    monkeypatch.setattr(fleet.registry, "clusters", list)
    config = replace(served.cluster.config, name="carts")
    with pytest.raises(ClusterNotFoundError, match=f"runs on Ray at {RAY}"):
        Cluster(config, served.address, profile.token).stop()
    assert load_profile("carts") == profile


def test_profile_does_not_lead_to_its_clusters_successor(profile, monkeypatch):
    calls = []
    monkeypatch.setattr(address_lookup, "follow_head", lambda *_: None)
    monkeypatch.setattr(ray_selection, "is_connected", lambda: False)
    monkeypatch.setattr(attaching, "attach_ray", lambda *_: calls.append("join"))
    monkeypatch.setattr(attaching, "detach_ray", lambda: calls.append("leave"))
    monkeypatch.setattr(fleet.lookup, "ids_on_roster", lambda _: {"bb"})
    with pytest.raises(ClusterNotFoundError, match="another has its name"):
        dynamo_ray.attach("carts")
    assert calls == ["join", "leave"]


def test_exit_of_a_program_spares_the_ray_of_a_later_start(monkeypatch):
    monkeypatch.setattr(running.local_ray, "end", lambda _: pytest.fail("its Ray was ended"))
    note_start(Profile("carts", "bb", [], "", ray={"started_here": True}))
    running.end_leftover_ray("carts", "aa")


@pytest.mark.parametrize("ray_address", [None, "127.0.0.1:2"])
@pytest.mark.parametrize("exist_ok", [False, True])
def test_start_does_not_take_the_profile_of_a_running_cluster(
    profile, monkeypatch, tmp_path, ray_address, exist_ok
):
    monkeypatch.setattr(ray_selection, "ensure", lambda *_: False)
    monkeypatch.setattr(attaching, "ray_address", lambda: ray_address)
    monkeypatch.setattr(fleet.registry, "member_names", lambda *_: [])
    monkeypatch.setattr(launch, "find_on_disks", lambda *_: pytest.fail("the start goes on"))
    with pytest.raises(ClusterExistsError, match=r"another name.*DYNAMO_RAY_HOME"):
        dynamo_ray.start("carts", data_dir="scratch", ray_address=ray_address, exist_ok=exist_ok)
    assert load_profile("carts") == profile and not (tmp_path / "scratch").exists()


def test_profile_of_a_dead_cluster_does_not_keep_its_name(profile, tmp_path):
    save_profile(replace(profile, addresses=["127.0.0.1:1"]))
    ownership.check_profile_is_free("carts", tmp_path / "scratch")


def test_new_cluster_names_the_directory_of_the_stopped_one_whose_name_it_takes(tmp_path):
    create_or_read(first := tmp_path / "first", "carts", StartArguments({}, None, (), ()))
    note_start(Profile("carts", "aa", [], "", str(first)))
    assert [*notices(Choice("carts", given_dir=first), first)] == []
    (notice,) = notices(Choice("carts", given_dir=Path("scratch")), Path("scratch"))
    assert str(first) in notice


def test_two_directories_cannot_start_under_one_name_at_once(monkeypatch):
    monkeypatch.setattr(ray_selection, "ensure", lambda *_: pytest.fail("the start goes on"))
    with locks.starting("carts", "carts"), pytest.raises(ClusterExistsError, match="being started"):
        Context().run(dynamo_ray.start, "carts", data_dir="scratch")  # as another program


def test_pickle_of_a_client_keeps_to_its_cluster(profile):
    with dynamo_ray.connect("carts") as client:
        client.put("tied", b"v")
        pickled = pickle.dumps(client)
    with pickle.loads(pickled) as copy:
        assert copy.get("tied").value == b"v"
    save_profile(replace(profile, cluster_id="bb"))
    with pickle.loads(pickled) as copy, pytest.raises(ClusterNotFoundError, match=REFUSAL):
        copy.get("tied")


def test_async_client_keeps_to_its_cluster_in_later_loops_and_pickles(profile):
    async def pickle_of_connected():
        async with await dynamo_ray.connect_async("carts") as client:
            return pickle.dumps(client)

    lazy = dynamo_ray.async_client("carts")
    asyncio.run(lazy.put("tied", b"v"))
    copies = [pickle.loads(one) for one in (pickle.dumps(lazy), asyncio.run(pickle_of_connected()))]
    for client in (lazy, *copies):
        assert asyncio.run(client.get("tied")).value == b"v"
    save_profile(replace(profile, cluster_id="bb"))
    for client in (lazy, *copies):
        with pytest.raises(ClusterNotFoundError, match=REFUSAL):
            asyncio.run(client.get("tied"))


def test_pickles_of_read_only_clients_stay_read_only(served, profile):
    handle = Cluster(replace(served.cluster.config, name="carts"), served.address, profile.token)
    token = handle.read_only_token
    with handle.connect(token=token) as client:
        pickled = cloudpickle.dumps([client, dynamo_ray.async_client("carts", token=token)])
    client, lazy = pickle.loads(pickled)
    for write in (lambda: client.put("k", b"v"), lambda: asyncio.run(lazy.put("k", b"v"))):
        with pytest.raises(dynamo_ray.ReadOnlyTokenError):
            write()
    client.close()
