"""Walks through all commands: each uses the name, address and token that it gets, or refuses."""

import os
import shlex
from dataclasses import replace
from types import SimpleNamespace

import pytest
from typer.main import get_command

import dynamo_ray
from cli.exits import CommandError, Exit
from cli.main import _application
from dynamo_ray.actors.ray_cluster import address_lookup
from dynamo_ray.cluster import connecting, handle
from dynamo_ray.cluster.connecting.by_address import arguments_for
from dynamo_ray.cluster.directory import StoredCluster, write_stored
from dynamo_ray.cluster.finding import running
from dynamo_ray.cluster.maintenance import backups
from dynamo_ray.profiles.files import Profile, load_profile, remove_profile, save_profile
from dynamo_ray.wire.keys import client_token, read_only_token

pytestmark = pytest.mark.extended

PARTITIONS = 8
NOWHERE, OWN_RAY, OTHER_RAY = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"
WRONG_TOKEN = client_token(b"w" * 32)


def lines(text):
    return [line.strip() for line in text.split(",")]


# A new command needs a line in one of these lists.
READ = lines(
    "status, top, ui, metrics, staleness, where k, verify, get k, keys, wait k, dump -, ring,"
    " usage, activity, ring plan, ring transfers, repair status, redis, token --read-only"
)
WRITE = lines(
    "put k v, delete k, add k 1, renew k 5, lock k true, load {rows} --key key, repair run, token,"
    " backup create {folder}/new"
)
DESTROY = lines("delete --prefix k --yes, node kill n1 --yes")
READ_BY_RAY = lines("logs n1, settings")
CHANGE_BY_RAY = lines(
    "stop --yes, settings r=3 --yes, restart --yes, upgrade --yes, redis --port 6390 --yes,"
    " secret rotate --yes, secret revoke --yes, node add --yes, node drain n1 --yes,"
    " node remove n1 --yes, node replace n1 --yes, node snapshot, coordinator scale 3 --yes,"
    " ring commit --yes, repair accept-loss --yes, backup restore {backup} --overwrite --yes"
)
ON_STOPPED = lines("start {name}, delete-cluster {name} --yes")
NO_CLUSTER = lines(
    "clusters, ready, demo, version, data inspect {folder}, data verify {folder},"
    " data repair {folder}, backup list {folder}, backup verify {backup},"
    " sim run --seed 1, sim soak"
)
ON_RUNNING = READ + WRITE + DESTROY + READ_BY_RAY + CHANGE_BY_RAY


def names_below(command, path=()):
    inner = getattr(command, "commands", {})
    if not inner or command.invoke_without_command:
        yield path
    for name, one in inner.items():
        yield from names_below(one, (*path, name))


def test_every_command_is_listed():
    names = set(names_below(get_command(_application())))
    words = [tuple(line.split()) for line in ON_RUNNING + ON_STOPPED + NO_CLUSTER]
    assert {one[:2] if one[:2] in names else one[:1] for one in words} == names


@pytest.fixture(scope="module")
def inputs(served, tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    (folder / "rows.csv").write_text("key,value\nk,loaded\n")
    with dynamo_ray.connect(address=served.address, token=served.cluster.token) as client:
        client.put("k", b"kept")
    backup = backups.back_up(arguments_for(served.address, served.cluster.token), folder, False)
    return {"folder": folder, "rows": folder / "rows.csv", "backup": backup}


@pytest.fixture(scope="module")
def parser():
    """All commands, built once, because that takes longer than running one."""
    return get_command(_application())


@pytest.fixture
def local(served, inputs, parser, dr, fake, tmp_path, monkeypatch):
    """The user's only cluster. `reached` lists how commands got at its members or its Ray."""
    config, token, folder = served.cluster.config, served.cluster.token, tmp_path / "data"
    write_stored(StoredCluster(folder, config, served.cluster.secrets, False))
    access = config.cluster_id.hex(), served.address, token
    save_profile(Profile(config.name, *access, str(folder), OWN_RAY, {"address": OWN_RAY}))
    reached, open_session = [], connecting.sessions._session

    class Handle:
        def __init__(self, *_, **__):
            reached.append("Ray")
            self.config = config

        def __getattr__(self, name):
            raise CommandError(Exit.FAILED, "the change begins")

    async def session(arguments, location, members_only):
        if location.addresses == [NOWHERE]:
            raise dynamo_ray.ClusterNotFoundError(f"no cluster answers at {NOWHERE}")
        opened = await open_session(arguments, location, members_only)
        reached.append("full access" if location.token == token else "reading")
        return opened

    def run(line, *options):
        if line in ON_STOPPED:
            remove_profile(config.name)
        return dr(*options, *shlex.split(line.format(name=config.name, **inputs)))

    absent = {"problem": "Ray has no such cluster", "refused": False, "has_other_release": False}
    monkeypatch.setattr("cli.main._application", lambda *_: parser)
    monkeypatch.setattr(address_lookup, "_call", lambda *_: absent)
    monkeypatch.setattr(dynamo_ray, "attach", Handle)
    monkeypatch.setattr(handle, "internals", Handle)
    monkeypatch.setattr("dynamo_ray.cluster.maintenance.logs.logs_through_ray", Handle)
    monkeypatch.setattr(connecting.sessions, "_session", session)
    monkeypatch.setattr(running, "kill_error", lambda _: reached.append("signal") or "not here")
    yield SimpleNamespace(run=run, reached=reached, name=config.name, folder=folder, token=token)
    assert (folder / "CLUSTER.json").exists() and not fake.started


@pytest.mark.parametrize("line", ON_RUNNING + ON_STOPPED + NO_CLUSTER)
def test_command_for_another_cluster_leaves_the_local_one_alone(line, local):
    for options in (
        ("--address", NOWHERE, "--token", local.token),
        ("--address", NOWHERE, "--cluster", local.name),
        ("--cluster", "unknown"),
        ("--token", WRONG_TOKEN),
    ):
        done = local.run(line, *options)
        assert done.code in (2, 7) and not local.reached, (options, done)
        assert any(word in done.err for word in (NOWHERE, "unknown", "token", *options[::2]))


@pytest.mark.parametrize("line", ON_RUNNING)
def test_environment_goes_before_the_profile(line, local, monkeypatch):
    for variable, value, cause in (
        ("DYNAMO_RAY_CLUSTER", "unknown", "cluster 'unknown'"),
        ("DYNAMO_RAY_TOKEN", WRONG_TOKEN, "DYNAMO_RAY_TOKEN"),
        ("RAY_ADDRESS", OTHER_RAY, "unset RAY_ADDRESS"),
    ):
        monkeypatch.setenv(variable, value)
        done = local.run(line)
        assert done.code in (7, 8) and cause in done.err and not local.reached, done
        monkeypatch.delenv(variable)


@pytest.mark.parametrize("line", WRITE + DESTROY + CHANGE_BY_RAY + ON_STOPPED)
def test_read_only_token_or_empty_option_changes_nothing(line, local, monkeypatch):
    for option in ("--token", "--address"):
        assert local.run(line, "-c", local.name, option, "").code == 2
    results = [local.run(line, "--token", read_only_token(local.token))]
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", read_only_token(local.token))
    for done in (*results, local.run(line)):
        assert done.code == 2 and "read-only" in done.err, done
    assert {*local.reached} <= {"reading"}


@pytest.mark.parametrize("line", DESTROY + CHANGE_BY_RAY)
def test_destructive_command_names_the_cluster_and_its_directory(line, local, served, monkeypatch):
    for option in ("--cluster", "--address"):
        assert local.run(line, option, "").code == 2 and not local.reached
    line = line.replace("--prefix k --yes", "--prefix k --dry-run")
    monkeypatch.setenv("DYNAMO_RAY_CLUSTER", "unknown")  # arguments go before both
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", WRONG_TOKEN)
    for options in (("--cluster", local.name), ("--address", served.address[0])):
        first = local.run(line, *options, "--token", local.token).err.splitlines()[0]
        assert f"cluster {local.name} " in first and str(local.folder) in first
    assert os.environ["DYNAMO_RAY_TOKEN"] == WRONG_TOKEN


@pytest.mark.parametrize("line", CHANGE_BY_RAY)
def test_other_cluster_of_that_name_in_the_users_own_ray_is_refused(line, local, monkeypatch):
    save_profile(replace(load_profile(local.name), cluster_id="00", ray={}))
    monkeypatch.setenv("RAY_ADDRESS", OTHER_RAY)
    done = local.run(line)
    assert done.code == 8 and "RAY_ADDRESS" in done.err and str(local.folder) not in done.err


@pytest.mark.parametrize("line", READ_BY_RAY)
def test_read_only_token_allows_reading_through_ray(line, local):
    local.run(line, "--token", read_only_token(local.token))
    assert "Ray" in local.reached


@pytest.mark.parametrize(
    "line",
    lines("stop a, start a, delete-cluster a, repair accept-loss a, backup restore {backup} a"),
)
def test_two_names_are_refused(line, local):
    done = local.run(line, "-c", local.name)
    assert done.code == 2 and "names two clusters" in done.err


def test_name_and_address_must_agree(local, served):
    at = "--address", served.address[0], "--token", local.token
    done = local.run("put k v", "-c", "other", *at)
    assert done.code == 2 and f"is {local.name!r}, not 'other'" in done.err
    assert local.run("get k", "-c", local.name, *at).out == b"kept"


def test_other_spelling_of_the_own_ray_address_is_accepted(local, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "localhost:2")
    assert local.run("get k", "--token", "").out == b"kept"
    assert local.run("stop --dry-run").code == 0


def test_token_of_a_silent_cluster_is_checked_against_its_files(local):
    save_profile(replace(load_profile(local.name), addresses=[NOWHERE]))
    assert local.run("restart", "--token", WRONG_TOKEN).code == 7 and not local.reached
    local.run("restart", "--token", local.token)
    assert local.reached == ["Ray"]


def test_start_takes_a_name_before_the_command(local):
    assert "cluster other: 5 nodes" in local.run("start --dry-run", "-c", "other").err
