"""Tests of what `start` does with a copied or moved data directory."""

import asyncio
import json
import shutil
import socket
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray.cluster.directory import read_stored, save_defaults, views_in, write_stored
from dynamo_ray.cluster.finding import originals
from dynamo_ray.cluster.starting.preparing import check_start, create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.membership import view_from
from dynamo_ray.core.release import Release
from dynamo_ray.errors import (
    AuthenticationError,
    ClusterExistsError,
    DataDirectoryError,
    DynamoError,
)
from dynamo_ray.profiles.files import Profile, remove_profile, save_profile
from dynamo_ray.wire.handshake import AcceptingHandshake
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import client_credentials
from tests.cli.conftest import dr  # noqa: F401 (fixture)
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended
ARGUMENTS = StartArguments({"partitions": 4, "limits": None, "times": None}, 3, (), ()).plain()
both_releases = pytest.mark.parametrize("is_old", [False, True], ids=["now", "made by 0.7.0"])


@pytest.fixture(autouse=True)
def become(tmp_path, monkeypatch):
    def become(user):
        monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / user))

    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    become("owner")
    return become


@contextmanager
def running(folder, is_old=False):
    """Run the cluster in `folder` over loopback, and keep the files that `start` keeps."""
    stored = create_or_read(folder, "shop", ARGUMENTS)
    threaded = Threaded(folder, nodes=3, coordinators=1)
    cluster = threaded.cluster
    cluster.config, cluster.secrets = stored.config, stored.secrets
    if not is_old:
        save_defaults(originals.started_here(stored))
    with threaded:
        for node in cluster.nodes.values():
            threaded.run(node.save_view(cluster.view()))
        cluster_id = stored.config.cluster_id.hex()
        save_profile(Profile("shop", cluster_id, threaded.address, cluster.token, str(folder)))
        yield threaded
    remove_profile("shop")


def created(tmp_path, is_old=False):
    with running(tmp_path / "original", is_old), dynamo_ray.connect("shop") as client:
        client.put("price", b"10")
    return tmp_path / "original"


def copied(original):
    return Path(shutil.copytree(original, original.with_name("copy"), symlinks=True))


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def identity(folder):
    content = json.loads((folder / "CLUSTER.json").read_text())
    return content["cluster_id"], content["secrets"]


def ports(folder):
    return {one.port for one in view_from(views_in(folder)).nodes().values()}


@pytest.mark.parametrize("user", ["owner", "colleague"])
def test_copy_that_starts_first_becomes_a_cluster_of_its_own(tmp_path, become, user):
    original = created(tmp_path)
    copy, before = copied(original), files_in(original)
    become(user)
    assert originals.keep_apart(copy), "it must leave the ports free"
    assert files_in(original) == before
    assert all(a != b for a, b in zip(identity(copy), identity(original), strict=True))
    with running(copy), dynamo_ray.connect("shop") as client:
        assert client.get("price").value == b"10"
    own = identity(copy)
    assert not originals.keep_apart(copy) and identity(copy) == own
    become("owner")
    kept = identity(original)
    assert not originals.keep_apart(original) and identity(original) == kept


@pytest.mark.parametrize("has_copy_run", [False, True])
def test_directory_that_may_be_the_original_keeps_its_secret(tmp_path, become, has_copy_run):
    original = created(tmp_path, is_old=True)
    starting, other = copied(original), original
    if has_copy_run:
        become("colleague")
        with running(starting):
            starting, other = other, starting
    before = files_in(starting)
    with pytest.raises(DataDirectoryError, match=f"delete or rename {other} .*restore a backup"):
        originals.keep_apart(starting)
    assert files_in(starting) == before
    other.rename(tmp_path / "aside")
    assert not originals.keep_apart(starting) and identity(starting) == identity(tmp_path / "aside")


def test_cluster_starts_on_a_full_disk_although_it_cannot_note_its_place(tmp_path, monkeypatch):
    def refuse(stored):
        raise DataDirectoryError("No space left on device")

    original = created(tmp_path, is_old=True)
    monkeypatch.setattr("dynamo_ray.cluster.directory.write_stored", refuse)
    assert not originals.keep_apart(original)
    save_defaults(originals.started_here(read_stored(original)))  # as once the members are up


def test_copy_of_a_running_original_refuses_its_token(tmp_path, become):
    with running(tmp_path / "original") as first:
        copy = copied(tmp_path / "original")
        become("colleague")
        originals.keep_apart(copy)
        with running(copy) as second, pytest.raises(AuthenticationError):
            dynamo_ray.connect(address=second.address, token=first.cluster.token)


def test_copy_of_a_copy_is_separated_again_and_can_be_deleted(tmp_path):
    copy = copied(created(tmp_path))
    originals.keep_apart(copy)
    originals.keep_apart(copy)
    with running(copy):
        pass
    third = Path(shutil.copytree(copy, tmp_path / "third"))
    assert originals.keep_apart(third) and identity(third) != identity(copy)
    assert check_start(third, "shop", ARGUMENTS) and len(ports(third)) == 3
    dynamo_ray.delete_cluster("shop", data_dir=third)
    assert not third.exists()


@both_releases
def test_copy_is_refused_while_the_same_user_runs_the_original(tmp_path, dr, is_old):  # noqa: F811
    with running(tmp_path / "original", is_old):
        copy = copied(tmp_path / "original")
        before = files_in(copy)
        with pytest.raises(ClusterExistsError, match=r"from .*original.*restore a backup"):
            originals.keep_apart(copy)
        done = dr("start", "shop", "--data-dir", str(copy), "--exist-ok")
        assert done.code == 8 and "restore a backup" in " ".join(done.err.split())
        assert files_in(copy) == before


@both_releases
def test_copy_is_refused_if_its_original_answers_but_cannot_be_seen(tmp_path, become, is_old):
    with running(tmp_path / "original", is_old):
        copy = copied(tmp_path / "original")
        if not is_old:  # as on another machine
            write_stored(replace(read_stored(copy), started_in=str(tmp_path / "absent")))
        become("colleague")
        with pytest.raises(ClusterExistsError, match=r"member at 127.0.0.1:\d+.*restore a backup"):
            originals.keep_apart(copy)


def test_copy_is_refused_while_another_release_answers_at_its_addresses(
    tmp_path, become, monkeypatch
):
    with running(tmp_path / "original"):
        clone = copied(tmp_path / "original")
        write_stored(replace(read_stored(clone), started_in=""))  # as on another machine
        become("colleague")
        monkeypatch.setitem(AcceptingHandshake.__init__.__kwdefaults__, "release", Release())
        with pytest.raises(ClusterExistsError, match="stop that cluster first"):
            originals.keep_apart(clone)


def test_look_alike_starts_beside_the_running_one(tmp_path, become, caplog):
    with running(tmp_path / "original"):
        clone = copied(tmp_path / "original")
        write_stored(originals.started_here(read_stored(clone)))  # as at the same path elsewhere
        become("colleague")
        assert not originals.keep_apart(clone)
        assert "also runs with a member at" in caplog.text
        assert identity(clone) == identity(tmp_path / "original")


def test_copy_of_unknown_origin_leaves_the_ports_to_the_original(tmp_path, become):
    original = created(tmp_path, is_old=True)
    copy, remembered = copied(original), ports(original)
    become("colleague")
    assert originals.keep_apart(copy) and identity(copy) == identity(original)
    with originals.leaving_ports(read_stored(copy)), running(copy):
        assert not ports(copy) & remembered
    with running(copy):
        become("owner")
        assert not originals.keep_apart(original)


@pytest.mark.parametrize(
    ("is_old", "user"), [(False, "owner"), (False, "colleague"), (True, "owner")]
)
def test_moved_directory_keeps_its_tokens_and_ports(tmp_path, become, is_old, user):
    original = created(tmp_path, is_old)
    before, moved = identity(original), copied(original)
    shutil.rmtree(original)
    become(user)
    assert not originals.keep_apart(moved) and identity(moved) == before
    shutil.copytree(moved, original)  # the roles are now the other way round
    assert not originals.keep_apart(moved)
    assert originals.keep_apart(original) and identity(original) != before


def test_copy_becomes_the_cluster_with_the_originals_file(tmp_path, caplog):
    original = created(tmp_path)
    before, copy = identity(original), copied(original)
    originals.keep_apart(copy)
    assert "move the original's CLUSTER.json into the copy" in caplog.text
    with running(copy):
        pass
    (original / "CLUSTER.json").replace(copy / "CLUSTER.json")
    assert not originals.keep_apart(copy) and identity(copy) == before
    with running(copy), dynamo_ray.connect("shop") as client:
        assert client.get("price").value == b"10"


def test_link_to_the_directory_is_no_copy_and_a_copy_of_links_is_refused(tmp_path):
    original = created(tmp_path)
    (tmp_path / "link").symlink_to(original)
    assert not originals.keep_apart(tmp_path / "link")
    (original / "n1").rename(tmp_path / "disk")
    (original / "n1").symlink_to(tmp_path / "disk")
    with pytest.raises(DataDirectoryError, match="through links"):
        originals.keep_apart(copied(original))


def test_dry_run_changes_no_copy(tmp_path, dr):  # noqa: F811
    copy = copied(created(tmp_path))
    before = files_in(copy)
    done = dr("start", "shop", "--data-dir", str(copy), "--dry-run")
    assert "is a copy of" in " ".join(done.err.split()) and files_in(copy) == before


def price_within(client, limit_s):
    deadline = time.monotonic() + limit_s
    while time.monotonic() < deadline:
        with suppress(DynamoError):
            return client.get("price").value
        time.sleep(0.1)
    return None


@pytest.mark.ray
def test_copy_and_original_take_turns_in_one_ray(ray_here, tmp_path):
    async def deployment_at(address, token):
        host, port = address.split(":")
        with closing(await connect(host, int(port), client_credentials(token))) as connection:
            return connection.welcome.identity.deployment_id

    with socket.create_server(("127.0.0.1", 0)) as free:
        options = {"coordinators": 1, "redis_port": free.getsockname()[1]}
    original = dynamo_ray.start("twin", nodes=1, data_dir=tmp_path / "original", **options)
    with dynamo_ray.connect("twin") as client:
        with original:
            client.put("price", b"10")
            ids = {asyncio.run(deployment_at(one, original.token)) for one in original.addresses}
            assert len(ids) == 1 and all(ids)
            folder = copied(tmp_path / "original")
            with pytest.raises(ClusterExistsError, match="restore a backup"):
                dynamo_ray.start("twin", data_dir=folder, exist_ok=True)
        with dynamo_ray.start("twin", data_dir=folder, coordinators=1) as copy:
            assert copy.token != original.token and not {*copy.addresses} & {*original.addresses}
            socket.create_server(("127.0.0.1", options["redis_port"])).close()  # it is free
            with copy.connect() as rehearsing:
                assert rehearsing.get("price").value == b"10"
                rehearsing.put("price", b"0")
            assert price_within(client, 4) is None  # it looks its cluster up by name meanwhile
        with dynamo_ray.start("twin", data_dir=tmp_path / "original", coordinators=1) as again:
            assert again.token == original.token
            assert price_within(client, 60) == b"10"
