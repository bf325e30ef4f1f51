"""A pickle holds no token that its reader can look up, and gives no more access than its client."""

import asyncio
import pickle
from dataclasses import replace
from unittest.mock import Mock

import pytest
import ray
from ray import cloudpickle

import dynamo_ray
from dynamo_ray import AuthenticationError, Cluster, ClusterNotFoundError, ReadOnlyTokenError
from dynamo_ray.actors.calls.sealing import Key
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.actors.ray_state import ray_key
from dynamo_ray.cluster.connecting import client_of, connect_args, sealed_tokens
from dynamo_ray.cluster.datasets import arguments_for_tasks
from dynamo_ray.profiles.files import Profile, save_profile
from dynamo_ray.wire.keys import client_token
from tests.support.loopback import Threaded

extended = pytest.mark.extended
WRONG = client_token(bytes(32))
WAYS = {
    "handle": lambda one: one.connect(),
    "handle and token": lambda one: one.connect(token=one.token),
    "unpickled handle": lambda one: pickle.loads(pickle.dumps(one)).connect(),
    "name": lambda one: dynamo_ray.connect(one.name),
    "name and token": lambda one: dynamo_ray.connect(one.name, token=one.token),
    "address": lambda one: dynamo_ray.connect(address=one.addresses),
    "address and token": lambda one: dynamo_ray.connect(address=one.addresses, token=one.token),
    "dataset": lambda one: client_of(arguments_for_tasks(one.name, None, None)),
    "dataset and token": lambda one: client_of(arguments_for_tasks(one.name, None, one.token)),
    "dataset by address": lambda one: client_of(
        arguments_for_tasks(None, one.addresses, one.token)
    ),
}
WITH_ADDRESSES = [way for way in WAYS if not way.startswith("name")]


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with Threaded(tmp_path_factory.mktemp("served"), nodes=3) as threaded:
        yield threaded


@pytest.fixture
def handle(served, tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    for name in ("DYNAMO_RAY_TOKEN", "RAY_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    config, token = served.cluster.config, served.cluster.token
    save_profile(Profile(config.name, config.cluster_id.hex(), served.address, token))
    return Cluster(config, served.address, token)


def sent(thing, handle):
    """Return the reader's copy of `thing`, after checking that its pickle has no token."""
    data = cloudpickle.dumps(thing)
    assert handle.token.encode() not in data and handle.read_only_token.encode() not in data
    return pickle.loads(data)


@extended
@pytest.mark.parametrize("in_variable", [False, True])
@pytest.mark.parametrize("way", WAYS)
def test_client_and_its_handles_work_without_a_token_in_their_pickles(
    handle, way, in_variable, monkeypatch
):
    if in_variable:
        monkeypatch.setenv("DYNAMO_RAY_TOKEN", handle.token)
    with WAYS[way](handle) as client:
        client.put(way, b"v")
        copy, exact, flag = sent([client, client.exact, client.shared_flag("flag")], handle)
    monkeypatch.delenv("DYNAMO_RAY_TOKEN", raising=False)
    assert copy.get(way).value == b"v" and exact.add("n") and not flag.is_set()
    with copy, sent(copy, handle) as second:  # the first has found the token by now
        assert second.get(way).value == b"v"


@extended
def test_async_clients_and_savers_have_no_token_in_their_pickles(handle):
    async def story():
        lazy = dynamo_ray.async_client(handle.name, token=handle.token)
        async with await dynamo_ray.connect_async(handle.name, token=handle.token) as client:
            for copy in sent([lazy, client], handle):
                await copy.put("async", b"v")
                assert (await sent(copy, handle).get("async")).value == b"v"

    asyncio.run(story())
    langgraph = pytest.importorskip("dynamo_ray.langgraph")
    with handle.connect() as client:
        saver = sent(langgraph.DynamoRaySaver(client), handle)
    assert saver.get_tuple({"configurable": {"thread_id": "none"}}) is None


@extended
def test_reader_of_a_handle_looks_up_the_token_of_its_own_cluster_only(handle):
    copy = sent(handle, handle)
    assert copy.token == handle.token and len(sent(copy, handle).status().nodes) == 3
    other = Cluster(replace(handle.config, cluster_id=bytes(16)), handle.addresses, WRONG)
    with pytest.raises(ClusterNotFoundError):
        _ = sent(other, handle).token


@extended
def test_reader_gets_no_other_token_than_the_given_one(handle):
    with handle.connect(token=handle.read_only_token) as client, sent(client, handle) as copy:
        assert not copy.get("absent").found
        with pytest.raises(ReadOnlyTokenError), sent(copy, handle) as second:
            second.put("absent", b"v")
    with pytest.raises(AuthenticationError, match="pickled without its token"):
        asyncio.run(sent(dynamo_ray.async_client(handle.name, token=WRONG), handle).get("k"))


@extended
def test_reader_without_a_profile_needs_the_variable_or_a_pickle_with_the_token(
    handle, tmp_path, monkeypatch
):
    with dynamo_ray.connect(address=handle.addresses) as client:
        without = sent(client, handle)
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "other"))
    with dynamo_ray.connect(address=handle.addresses, token=handle.token) as client:
        with pickle.loads(pickle.dumps(client)) as copy:
            assert not copy.get("absent").found
    with pytest.raises(AuthenticationError, match="set DYNAMO_RAY_TOKEN"):
        without.get("absent")
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", handle.token)
    with without:
        assert not without.get("absent").found


@extended
@pytest.mark.parametrize("way", WITH_ADDRESSES)
def test_reader_that_cannot_find_the_name_needs_only_the_variable(
    handle, way, tmp_path, monkeypatch
):
    with WAYS[way](handle) as client:
        copy, cluster = sent([client, handle], handle)
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "other"))
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", WRONG)
    with pytest.raises((AuthenticationError, ClusterNotFoundError), match="set DYNAMO_RAY_TOKEN"):
        copy.get("absent")
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", handle.token)
    with copy, sent(copy, handle) as second, cluster.connect(r=1) as third:
        assert not any(one.get("absent").found for one in (copy, second, third))
    assert cluster.status().name == handle.name


@extended
def test_reader_follows_a_cluster_whose_addresses_and_token_have_changed(handle):
    before = Cluster(handle.config, ["127.0.0.1:1"], WRONG)
    moved = Cluster(handle.config, before.addresses, handle.token)
    for old in (before, moved):
        with sent(old, handle).connect() as client:
            assert not client.get("absent").found


@extended
def test_read_only_token_of_a_profile_stays_out_of_a_pickle_and_stays_read_only(handle):
    with dynamo_ray.connect(address=handle.addresses, token=handle.read_only_token) as client:
        with pytest.raises(ReadOnlyTokenError), sent(client, handle) as copy:
            copy.put("absent", b"v")


def join_ray(monkeypatch):
    monkeypatch.setattr(sealed_tokens, "is_connected", lambda: True)
    monkeypatch.setattr(sealed_tokens, "_sealed", {})


@pytest.mark.parametrize("answer", [Key(bytes(32)), dynamo_ray.UnavailableError(1, 0)], ids=type)
def test_ray_is_not_asked_for_its_key_at_every_pickling(monkeypatch, answer):
    join_ray(monkeypatch)
    monkeypatch.setattr(ray_key, "get", Mock(side_effect=[answer]))
    assert sealed_tokens.sealed(WRONG) == sealed_tokens.sealed(WRONG)
    assert ray_key.get.call_count == 1


def test_copy_that_was_made_before_ray_init_is_sealed_afterwards(monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", WRONG)
    given = connect_args(None, "127.0.0.1:1", None, None, "server", "wire", {})
    copy = pickle.loads(pickle.dumps(given))  # as Serve's `ingress` does
    join_ray(monkeypatch)
    monkeypatch.setattr(ray_key, "get", lambda: Key(bytes(32)))
    assert WRONG.encode() not in (data := pickle.dumps(copy))
    assert sealed_tokens.opened(pickle.loads(data).sealed_token) == WRONG


def test_token_that_another_ray_has_sealed_counts_as_absent(monkeypatch):
    join_ray(monkeypatch)
    monkeypatch.setattr(ray_key, "get", lambda: Key(bytes(32)))
    assert sealed_tokens.opened(sealed := sealed_tokens.sealed(WRONG)) == WRONG
    monkeypatch.setattr(ray_key, "get", lambda: Key(b"x" * 32))
    assert sealed_tokens.opened(sealed) == ""


@pytest.mark.ray
@pytest.mark.parametrize("is_on_head", [True, False])
def test_task_in_another_ray_than_the_stores_opens_the_sealed_token(
    ray_here, handle, is_on_head, tmp_path, monkeypatch
):
    @ray.remote(num_cpus=0, runtime_env={"env_vars": {"DYNAMO_RAY_HOME": str(tmp_path / "other")}})
    def read(things):
        cluster, (value,), *clients = things
        return [one.get(ray.get(value)).found for one in (cluster.connect(), *clients)]

    clients = [WAYS[way](handle) for way in WITH_ADDRESSES]
    sent(clients, handle)
    if not is_on_head:  # a task then fetches the key, while Ray pickles the arguments
        monkeypatch.setattr(scheduling, "is_on_head", lambda: False)
        monkeypatch.setattr(ray_key, "_known", {})
    found = ray.get(read.remote([handle, [ray.put("absent")], *clients]), timeout=120)
    for client in clients:
        client.close()
    assert found == [False] * (1 + len(clients))


@pytest.mark.ray
@pytest.mark.slow
def test_dataset_tasks_get_a_token_that_nobody_can_look_up_sealed(
    ray_here, handle, tmp_path, monkeypatch
):
    pytest.importorskip("pandas", reason="the extra `data` is not installed")
    rows = ray.data.from_items([{"key": "sealed", "value": b"v"}], override_num_blocks=1)
    assert dynamo_ray.write_dataset(rows, handle.name).objects == 1  # no worker has this profile
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "other"))
    where = {"address": handle.addresses, "token": handle.token}
    assert sent(arguments_for_tasks(None, **where), handle).sealed_token
    read = dynamo_ray.read_dataset(**where, prefix="sealed", tasks=1)
    assert read.take_all() == [{"key": b"sealed", "value": b"v"}]
    assert dynamo_ray.drop_seen(rows, column="key", **where).count() == 1


@pytest.mark.ray
def test_task_without_a_profile_looks_up_the_token_in_ray(real_cluster, tmp_path):
    @ray.remote(num_cpus=0, runtime_env={"env_vars": {"DYNAMO_RAY_HOME": str(tmp_path)}})
    def read(cluster, *clients):
        return cluster.token, [one.get("pickled").value for one in (cluster.connect(), *clients)]

    with real_cluster.connect() as client:
        client.put("pickled", b"v")
        with real_cluster.connect(token=real_cluster.read_only_token) as reader:
            things = sent([real_cluster, client, reader], real_cluster)
    assert ray.get(read.remote(*things), timeout=120) == (real_cluster.token, [b"v"] * 3)
