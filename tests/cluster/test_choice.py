"""Tests that Python uses the token, data directory and Ray address that it gets, or refuses."""

import pickle
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest

import dynamo_ray
from dynamo_ray import AuthenticationError, BadRequestError, DataDirectoryError, ReadOnlyTokenError
from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import address_lookup, attaching, ray_selection, temporary_files
from dynamo_ray.cluster import connecting, directory, lifecycle
from dynamo_ray.cluster.datasets import arguments_for_tasks
from dynamo_ray.cluster.starting import launch
from dynamo_ray.core.cluster_state import InRay
from dynamo_ray.profiles.files import Profile, load_profile, remove_profile, save_profile
from dynamo_ray.wire.keys import client_token, read_only_token
from tests.support.loopback import Threaded

SECRET = b"s" * 32
TOKEN, WRONG = client_token(SECRET), client_token(b"w" * 32)
READ_ONLY = read_only_token(TOKEN)


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("DYNAMO_RAY_HOME", "DYNAMO_RAY_TOKEN", "RAY_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(connecting.locations, "is_connected", lambda: False)
    return tmp_path


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    threaded = Threaded(tmp_path_factory.mktemp("served"), nodes=3)
    threaded.cluster.secrets = [SECRET]
    with threaded:
        yield threaded


@pytest.fixture
def carts(served, home, monkeypatch):
    """A running cluster that a profile and a fake Ray know."""
    config = served.cluster.config
    save_profile(Profile("carts", config.cluster_id.hex(), served.address, TOKEN))
    info = fleet.ClusterInfo(config, served.cluster.view(), [SECRET])
    monkeypatch.setattr(address_lookup, "locate", lambda _: info)
    monkeypatch.setattr(ray_selection, "attach_to_ray_of", lambda *_: None)
    monkeypatch.setattr(lifecycle.rate_limits, "applied_to", lambda config: config)
    return served


def put(*name, **options):
    with dynamo_ray.connect(*name, **options) as client:
        client.put("k", b"v")


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"coordination": "client"}, {"transport": "ray"}])
@pytest.mark.parametrize(
    "token", [WRONG, "", "no", READ_ONLY, READ_ONLY.encode(), f'"{READ_ONLY}"'], ids=range(6)
)
def test_no_other_token_writes(carts, token, options):
    with pytest.raises((AuthenticationError, BadRequestError), match="token"):
        put("carts", token=token, **options)


@pytest.mark.extended
def test_token_comes_from_the_argument_or_the_environment_or_the_profile(carts, monkeypatch):
    for where in ({"name": "carts"}, {"address": carts.address}):
        monkeypatch.setenv("DYNAMO_RAY_TOKEN", f"{READ_ONLY}\n")
        put(**where, token=TOKEN)
        with pytest.raises(ReadOnlyTokenError):
            put(**where)
        monkeypatch.delenv("DYNAMO_RAY_TOKEN")
        put(**where)


@pytest.mark.extended
def test_tasks_of_a_dataset_get_the_given_token(carts):
    arguments = pickle.loads(pickle.dumps(arguments_for_tasks("carts", None, WRONG)))
    with pytest.raises(AuthenticationError):
        connecting.client_of(arguments)


@pytest.mark.extended
def test_client_with_a_given_token_never_looks_up_another(carts):
    async def renews(**options):
        async with await dynamo_ray.connect_async("carts", **options) as client:
            return client.session.renew is not None

    assert [carts.run(renews(**one)) for one in ({}, {"token": TOKEN})] == [True, False]


@pytest.mark.extended
def test_handle_needs_the_client_token_if_one_is_set(carts, monkeypatch):
    for token, error in ((WRONG, AuthenticationError), (READ_ONLY, ReadOnlyTokenError)):
        monkeypatch.setenv("DYNAMO_RAY_TOKEN", token)
        with pytest.raises(error, match="DYNAMO_RAY_TOKEN"):
            dynamo_ray.attach("carts")
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", TOKEN)
    cluster = dynamo_ray.attach("carts")
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", WRONG)  # a handle has a token of its own
    for options in ({}, {"transport": "wire"}, {"coordination": "client"}):
        with cluster.connect(**options) as client:
            client.put("handle", b"v")
            assert client.get("handle").value == b"v"


@pytest.mark.extended
def test_stop_keeps_the_profile_of_another_cluster_with_that_name(carts, monkeypatch):
    monkeypatch.setattr(fleet.stopping, "end_all", lambda _: None)
    monkeypatch.setattr(fleet.registry, "clusters", lambda: ["others"])
    other = replace(carts.cluster.config, name="carts", cluster_id=b"o" * 16)
    dynamo_ray.Cluster(other, [], WRONG).stop()
    assert load_profile("carts").token == TOKEN


def test_ray_address_is_refused_in_a_process_that_has_joined_another_ray(monkeypatch):
    monkeypatch.setattr(attaching.ray, "is_initialized", lambda: True)
    monkeypatch.setattr(attaching, "ray_address", lambda: "[::ffff:127.0.0.1]:1")
    assert attaching.attach_ray("localhost:1") is False
    with pytest.raises(BadRequestError, match="cannot use the one at localhost:2"):
        dynamo_ray.attach("carts", ray_address="localhost:2")


@pytest.fixture
def run(monkeypatch):
    """A function that starts and stops `carts` without members, and returns its directory."""

    def start_members(stored, *_):
        directory.save_defaults(stored)
        if stored.folder.name == "failing":
            raise KeyboardInterrupt
        return SimpleNamespace(addresses=[], token="", folder=stored.folder.absolute())

    def start_and_stop(**options):
        cluster = dynamo_ray.start("carts", **options)
        remove_profile("carts")
        return cluster.folder

    monkeypatch.setattr(ray_selection, "ensure", lambda *_: False)
    monkeypatch.setattr(attaching, "ray_address", lambda: "127.0.0.1:1")
    monkeypatch.setattr(fleet.registry, "member_names", lambda *_: [])
    monkeypatch.setattr(launch, "with_machines", lambda arguments, *_: arguments)
    monkeypatch.setattr(launch, "find_on_disks", lambda *_: None)
    monkeypatch.setattr(launch, "default_host", lambda *_: None)
    monkeypatch.setattr(launch, "start_members", start_members)
    return start_and_stop


@pytest.fixture
def copied(run, home):
    """(the default directory, a copy of it in which the cluster ran last)."""
    old = run()
    return old, run(data_dir=shutil.copytree(old, home / "larger"))


def test_start_remembers_the_last_directory(run, copied, home, caplog):
    old, new = copied
    with pytest.raises(KeyboardInterrupt):
        run(data_dir=home / "failing")
    assert run() == new == home / "larger" and f"not the data in {old}" in caplog.text
    assert run(data_dir=old) == run() == home / ".dynamo_ray/data/carts"


@pytest.mark.parametrize(
    "lose", [shutil.rmtree, lambda folder: (folder / "CLUSTER.json").write_text("{")]
)
def test_old_copy_is_not_served_in_place_of_lost_data(run, copied, lose):
    lose(copied[1])
    with pytest.raises(DataDirectoryError, match="larger"):
        run()


def test_no_empty_cluster_is_created_in_place_of_a_moved_one(run, home, monkeypatch):
    monkeypatch.setattr(temporary_files, "FOLDERS", [str(home / "scratch")])
    default = home / ".dynamo_ray/data/carts"
    run(data_dir=home / "first").rename(home / "second")
    with pytest.raises(DataDirectoryError, match=f"first, which is gone.*--data-dir {default}"):
        run()
    assert not default.exists()
    assert run(data_dir=home / "second") == run() == home / "second"
    shutil.rmtree(home / "second")
    assert run(data_dir=default) == default


@pytest.mark.parametrize("place", ["scratch/carts", "deleted", ".dynamo_ray/data/carts"])
def test_name_is_free_once_its_data_was_plainly_discarded(run, home, monkeypatch, place):
    monkeypatch.setattr(temporary_files, "FOLDERS", [str(home / "scratch")])
    folder = run(data_dir=home / place)
    dynamo_ray.delete_cluster("carts") if place == "deleted" else shutil.rmtree(folder)
    assert run() == home / ".dynamo_ray/data/carts"


def test_directory_may_move_back_to_the_default(run, copied):
    old, new = copied
    shutil.rmtree(old)
    new.rename(old)
    assert run() == old


def test_deleting_one_of_two_directories_needs_its_path_and_keeps_the_other(run, copied):
    old, new = copied
    with pytest.raises(DataDirectoryError, match="--data-dir"):
        dynamo_ray.delete_cluster("carts")
    dynamo_ray.delete_cluster("carts", data_dir=old)
    assert not old.exists() and run() == new


def test_stopped_cluster_refuses_a_wrong_token(run, monkeypatch, caplog):
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", WRONG)
    run()
    assert "will refuse the token in DYNAMO_RAY_TOKEN" in caplog.text
    for call in (run, lambda: dynamo_ray.delete_cluster("carts")):
        with pytest.raises(AuthenticationError):
            call()


def test_tilde_means_the_home_folder_unless_data_lies_under_that_name(run, home, monkeypatch):
    (home / "work/~").mkdir(parents=True)
    monkeypatch.chdir(home / "work")
    monkeypatch.setenv("DYNAMO_RAY_HOME", "~/state")
    assert run() == home / "state/data/carts"
    assert run(data_dir="~/shop") == home / "shop"
    (home / "shop").rename("~/shop")  # where release 0.7 put it
    assert run(data_dir="~/shop") == home / "work/~/shop"
    for given in ("~nobody-at-all/shop", "$HOME/shop", "s3://bucket/shop"):
        with pytest.raises(BadRequestError, match="full path"):
            run(data_dir=given)


@pytest.mark.extended
def test_running_cluster_must_have_the_given_directory_and_host(carts, run, home, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr(fleet.lookup, "presence", lambda _: InRay.SERVING)
    monkeypatch.setattr(
        "dynamo_ray.cluster.finding.running.data_dirs_in_ray", lambda _: [home / "used"]
    )
    dynamo_ray.start("carts", exist_ok=True, data_dir="~/used", host="localhost")
    for option in ({"data_dir": "~/other"}, {"host": "127.0.0.2"}):
        with pytest.raises(dynamo_ray.ClusterExistsError, match="runs with"):
            dynamo_ray.start("carts", exist_ok=True, **option)
