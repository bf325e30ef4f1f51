"""Tests that no start loses a file: each interruption, with each content, and each next step."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.errors import DataDirectoryError
from tests.support.loopback import Loopback, run

NAME, NODES = "jobs", ("n1", "n2", "n3")
ARGUMENTS = StartArguments({"partitions": 4}, 3, (), ())


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    return tmp_path / "data"


def members_of(stored, coordinators=1):
    cluster = Loopback(stored.folder, coordinators=coordinators)
    cluster.config, cluster.secrets = stored.config, stored.secrets
    return cluster


def files_in(folder):
    """Return each file by its path, with what identifies it and its content."""
    paths = (one for one in folder.rglob("*") if one.is_file())
    return {one.relative_to(folder): (one.stat().st_ino, one.read_bytes()) for one in paths}


def files_of_nodes(folder):
    return {path: file for path, file in files_in(folder).items() if len(path.parts) > 1}


def set_aside_in(folder):
    return sorted(folder.glob("set-aside@*"))


async def end(cluster, how):
    await (cluster.kill_all() if how == "killed" else cluster.stop_all())


def interrupt(stored, nodes, after_s, how):
    """Bring some nodes up as the first start does, and end them without a write."""

    async def scenario():
        cluster = members_of(stored)
        for name in NODES[:nodes]:
            await cluster.start_node(name)
        await asyncio.sleep(after_s)
        await end(cluster, how)

    run(scenario())


def start_again(folder):
    return directory.founded_anew(create_or_read(folder, NAME, ARGUMENTS))


async def serve(stored, work):
    """Start the members as `start` does for `stored`, and return the result of `work(client)`."""
    cluster = members_of(stored)
    for name in NODES:
        await cluster.start_node(name, first_start=stored.is_new)
    async with cluster:
        return await work(await cluster.connect(timeout_s=10))


async def count_a_visit(client):
    return await client.exact.add("visits", 1)


# ---- nothing was stored


@pytest.mark.parametrize("how", ["killed", "stopped"])
@pytest.mark.parametrize("after_s", [0, 3])
@pytest.mark.parametrize("nodes", [1, 2, 3])
@pytest.mark.parametrize("next_step", ["start", "rollback"])
def test_unused_nodes_are_set_aside_and_the_cluster_begins_anew(
    folder, caplog, next_step, nodes, after_s, how
):
    created = create_or_read(folder, NAME, ARGUMENTS)
    interrupt(created, nodes, after_s, how)
    left = files_of_nodes(folder) if next_step == "start" else files_in(folder)
    if next_step == "rollback":
        directory.undo(created)
    again = start_again(folder)
    (place,) = set_aside_in(folder)
    assert files_in(place) == left and str(place) in caplog.text
    assert (again.config == created.config) == (next_step == "start")
    assert run(serve(again, count_a_visit)) == 1, "no node takes its empty directory for a lost one"


def test_start_interrupted_while_a_node_creates_its_files_loses_none(folder, tmp_path):
    created = create_or_read(folder, NAME, ARGUMENTS)
    interrupt(created, 1, 0, "killed")
    whole = (folder / "n1").rename(tmp_path / "whole")
    paths = sorted(files_in(whole), key=lambda one: (one.name != "IDENTITY", len(one.parts)))
    assert len(paths) > 4
    for count in range(1, len(paths) + 1):
        for path in paths[:count]:
            (folder / "n1" / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(whole / path, folder / "n1" / path)
        left, earlier = files_in(folder / "n1"), set_aside_in(folder)
        assert start_again(folder).is_new
        (place,) = {*set_aside_in(folder)} - {*earlier}
        assert files_in(place / "n1") == left


@pytest.mark.parametrize("renames", range(3))
def test_setting_aside_can_be_interrupted_and_repeated(folder, monkeypatch, renames):
    interrupt(create_or_read(folder, NAME, ARGUMENTS), 3, 0, "killed")
    before, rename, done = files_in(folder), Path.rename, []

    def rename_some(path, to):
        if len(done) == renames:
            raise PermissionError(13, "Permission denied")
        done.append(rename(path, to))

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", rename_some)
        with pytest.raises(DataDirectoryError, match=r"cannot be set aside .* permissions"):
            start_again(folder)
    again = start_again(folder)
    assert sorted(files_in(folder).values()) == sorted(before.values())
    assert run(serve(again, count_a_visit)) == 1


def test_link_to_another_disk_stays_in_place(folder, tmp_path):
    created = create_or_read(folder, NAME, ARGUMENTS)
    interrupt(created, 2, 0, "killed")
    (folder / "n1").symlink_to((folder / "n1").rename(tmp_path / "disk"))
    assert start_again(folder).is_new
    assert (folder / "n1").resolve() == tmp_path / "disk" and not (folder / "n2").exists()


def test_delete_cluster_also_deletes_what_was_set_aside(folder):
    interrupt(create_or_read(folder, NAME, ARGUMENTS), 3, 0, "killed")
    assert start_again(folder).is_new and set_aside_in(folder)
    dynamo_ray.delete_cluster(NAME, data_dir=folder)
    assert not folder.exists()


# ---- something was stored


async def put(cluster, client):
    await client.put("key", b"value")


async def put_exact(cluster, client):
    await client.exact.put("key", b"value")


async def delete(cluster, client):
    await client.delete("key")


async def put_and_delete_exact(cluster, client):
    await client.exact.put("key", b"value")
    await client.exact.delete("key")


async def put_and_snapshot(cluster, client):
    await client.put("key", b"value")
    for node in cluster.nodes.values():
        await node.snapshot()


# Each way to use a cluster, and the values of the ordinary and the exact key afterwards.
USES = {
    put: (b"value", None),
    put_exact: (None, b"value"),
    delete: (None, None),
    put_and_delete_exact: (None, None),
    put_and_snapshot: (b"value", None),
}


async def use(stored, work, how="stopped"):
    """Use a cluster whose first start has not cleared its mark."""
    async with members_of(stored) as cluster:
        client = await cluster.connect()
        await work(cluster, client)
        await asyncio.sleep(2)
        await client.close()
        await end(cluster, how)


def forget_members(folder):
    """Leave only the records as a sign of use, as if clients had needed no coordinator."""
    for view in folder.glob("*/VIEW"):
        view.unlink()


def check_untouched(created):
    before = files_in(created.folder)
    directory.undo(created)
    assert not directory.founded_anew(replace(created, is_new=False)).is_new
    assert files_in(created.folder) == before


async def read_both(client):
    return (await client.get("key")).value, (await client.exact.get("key")).value


@pytest.mark.parametrize("how", ["killed", "stopped"])
@pytest.mark.parametrize("work", USES)
def test_cluster_with_the_mark_of_a_first_start_starts_with_its_data(folder, work, how):
    created = create_or_read(folder, NAME, ARGUMENTS)

    async def scenario():
        await use(created, work, how)
        directory.undo(created)
        return await serve(start_again(folder), read_both)

    assert run(scenario()) == USES[work]
    assert not set_aside_in(folder)


@pytest.mark.parametrize("holder", NODES)
@pytest.mark.parametrize("work", USES)
def test_records_of_a_single_node_keep_the_cluster(folder, work, holder):
    created = create_or_read(folder, NAME, ARGUMENTS)
    run(use(created, work))
    forget_members(folder)
    for other in {*NODES} - {holder}:
        shutil.rmtree(folder / other)
    check_untouched(created)


def test_hint_keeps_the_cluster(folder):
    created = create_or_read(folder, NAME, replace(ARGUMENTS, nodes=4))

    async def scenario():
        async with members_of(created) as cluster:
            client = await cluster.connect()
            await client.put("probe", b"", w=3)
            owners = [name for name, state in cluster.states_of(b"probe").items() if state]
            await cluster.kill_node(owners[0])
            await client.put("probe", b"value", w=3)
            assert sum(map(bool, cluster.states_of(b"probe").values())) == 3
            return owners

    for owner in run(scenario()):
        shutil.rmtree(folder / owner)
    forget_members(folder)
    check_untouched(created)


def add_file(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"some bytes")


def zero_the_end(store):
    with (store / "log-0000000000000001.dynr").open("ab") as log:
        log.write(bytes(512))


def lose_the_identity(store):
    zero_the_end(store)
    (store / "IDENTITY").unlink()


def unmount(store):
    shutil.rmtree(store)
    store.symlink_to("/no/such/disk")


DOUBTS = {
    "snapshot": lambda store: add_file(store / "snap-0000000000000001" / "MANIFEST"),
    "quarantine": lambda store: add_file(store / "quarantine" / "log-0000000000000001.dynr"),
    "damaged log": zero_the_end,
    "damaged identity": lambda store: add_file(store / "IDENTITY"),
    "lost identity": lose_the_identity,
    "unmounted disk": unmount,
}


@pytest.mark.parametrize("store", ["n2", "n2/exact"])
@pytest.mark.parametrize("doubt", DOUBTS)
def test_whatever_may_be_data_keeps_the_cluster(folder, doubt, store):
    created = create_or_read(folder, NAME, ARGUMENTS)
    interrupt(created, 3, 3, "killed")
    DOUBTS[doubt](folder / store)
    check_untouched(created)


def test_data_of_a_node_that_was_added_keeps_the_cluster(folder):
    created = create_or_read(folder, NAME, ARGUMENTS)
    run(use(created, put_exact))
    forget_members(folder)
    (folder / "n1").rename(folder / "added")
    for other in NODES[1:]:
        shutil.rmtree(folder / other)
    check_untouched(created)


@pytest.mark.parametrize("newcomer", ["coordinator", "node"])
def test_empty_cluster_that_has_got_another_member_is_not_new(folder, newcomer):
    created = create_or_read(folder, NAME, ARGUMENTS)

    async def scenario():
        cluster = members_of(created, coordinators=int(newcomer == "coordinator"))
        async with cluster:
            if newcomer == "node":
                cluster._member = lambda name: Member(b"12345678", name)
                await cluster.start_node("n4", first_start=False)
            await asyncio.sleep(5)

    run(scenario())
    before = files_in(folder)
    assert not start_again(folder).is_new and files_in(folder) == before
