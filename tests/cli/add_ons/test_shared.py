"""Tests of the commands that read, write, dump and back up shared sets, dicts and flags."""

import asyncio
import base64
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pyarrow.parquet as pq
import pytest

import cli.repair.backup
from dynamo_ray import (
    CONCURRENT,
    AsyncClient,
    Client,
    OperationTimeoutError,
    UnavailableError,
    shared_contents,
)
from dynamo_ray.admin.restore import ClusterInternals
from dynamo_ray.cluster.connecting.by_address import client_at
from dynamo_ray.core.settings import Settings
from tests.add_ons.crdt.samples import UNREADABLE, uncompacted_set
from tests.cli.conftest import known_as
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

SMALL = {"nodes": 3, "coordinators": 1, "settings": Settings(partitions=4)}


@pytest.fixture(scope="module")
def served(tmp_path_factory) -> Iterator[Threaded]:
    with Threaded(tmp_path_factory.mktemp("served"), **SMALL) as threaded:
        yield threaded


def client_of(threaded: Threaded) -> Client:
    return client_at(threaded.address, threaded.cluster.token, w=3)


@pytest.fixture
def client(carts) -> Iterator[Client]:
    with client_of(carts) as client:
        yield client


@pytest.fixture
def key(request) -> str:
    return request.node.name + "/"


@pytest.fixture
def other(tmp_path: Path, at_home) -> Iterator[Threaded]:
    """A second, empty cluster with the profile `other`."""
    with Threaded(tmp_path / "other", **SMALL) as threaded:
        yield known_as("other", threaded)


def fill(client: Client, prefix: str) -> None:
    uncompacted_set(client, prefix + "cart")
    user = client.shared_dict(prefix + "user")
    user.update(name="Zoë")
    user.set("tags").add("admin")
    client.shared_flag(prefix + "flag").set()
    client.put(prefix + "plain", b"v")


def check_working(client: Client, prefix: str) -> None:
    """Check that the values of `fill` are there, and that every kind of change works on them."""
    cart, user = client.shared_set(prefix + "cart"), client.shared_dict(prefix + "user")
    flag = client.shared_flag(prefix + "flag")
    assert cart.read() == {"bread", "milk", "tea"} and flag.is_set()
    assert user.read() == {"name": "Zoë", "tags": {"admin"}}
    cart.add("eggs")
    cart.discard("milk")
    cart.add("rice")
    user["name"] = "Ada"
    user.set("tags").discard("admin")
    flag.clear()
    assert cart.read() == {"bread", "eggs", "rice", "tea"} and not flag.is_set()
    assert user.read() == {"name": "Ada", "tags": set()}


# ---- get


def test_get_prints_the_contents_of_crdt_sets_dicts_and_flags(dr, client, key):
    fill(client, key)
    for name, kind, text in [
        ("cart", "set", '["bread", "milk", "tea"]'),
        ("user", "dict", '{"name": "Zoë", "tags": ["admin"]}'),
        ("flag", "flag", "true"),
    ]:
        done = dr("get", key + name)
        assert (done.code, done.out.decode(), done.err) == (0, text + "\n", "")
        shown = dr("get", key + name, "--json")
        [value] = shown.json["values"]
        assert shown.code == 0 and shown.json["found"] and shown.json["context"]
        assert (value["shared"], value["contents"]) == (kind, json.loads(text))
        stored = client.get(key + name)
        assert shared_contents(base64.b64decode(value["base64"])) == shared_contents(stored.value)
        assert value["wall_ms"] == max(one.wall_ms for one in stored.siblings)
        assert dr("get", key + name, "--all").lines == [{"sibling": 0, **value}]


def test_get_prints_empty_crdt_values(dr, client, key):
    fill(client, key)
    client.shared_set(key + "cart").clear()
    client.shared_dict(key + "user").clear()
    client.shared_flag(key + "flag").clear()
    shown = [dr("get", key + name).out for name in ("cart", "user", "flag")]
    assert shown == [b"[]\n", b"{}\n", b"false\n"]


def test_get_prints_valid_json_for_every_type_of_item_and_field(dr, client, key):
    client.shared_set(key + "set").update([b"\xff", "b\n", 10, "a", 9])
    assert dr("get", key + "set").json == [9, 10, "a", "b\n", {"base64": "/w=="}]
    client.shared_dict(key + "dict")["x"] = {1: [float("nan"), b"a"], b"a": None, None: 1.5}
    assert dr("get", key + "dict").json == {
        "x": {"1": [None, {"base64": "YQ=="}], '{"base64": "YQ=="}': None, "null": 1.5}
    }


def test_get_with_prefix_shows_one_line_for_each_crdt(dr, client, key):
    fill(client, key)
    done = dr("get", "--prefix", key)
    assert (done.code, done.err) == (0, "")
    assert done.out.decode().replace(key, "").splitlines() == [
        'cart\t["bread", "milk", "tea"]',
        "flag\ttrue",
        "plain\tv",
        'user\t{"name": "Zoë", "tags": ["admin"]}',
    ]
    assert dr("get", "--prefix", key, "--all").out == done.out
    shown = dr("get", "--prefix", key, "--json")
    kinds = [[one.get("shared") for one in line["values"]] for line in shown.lines]
    assert (shown.code, kinds) == (0, [["set"], ["flag"], [None], ["dict"]])


def test_get_reports_a_conflict_if_a_key_has_both_a_plain_value_and_a_crdt(dr, client, key):
    client.put(key, b"plain")
    client.shared_set(key).add("a")
    client.shared_set(key).add("b")
    done = dr("get", key)
    assert done.code == 6 and "has 2 concurrent values" in done.err
    assert 'shared set ["a", "b"]' in done.err and "put --force --context" in done.err
    assert dr("get", "--prefix", key).code == 6
    context = dr("get", key, "--json").json["context"]
    assert dr("put", key, "settled", "--force", "--context", context).code == 0
    assert dr("get", key).out == b"settled"


@pytest.mark.parametrize("bad", UNREADABLE)
def test_get_and_dump_output_an_undecodable_crdt_as_stored(dr, client, key, bad, tmp_path):
    uncompacted_set(client, key + "a")
    client.put(key + "a", UNREADABLE[bad], CONCURRENT)
    client.put(key + "b", UNREADABLE[bad])
    client.shared_flag(key + "c").set()
    stored = client.get(key + "a").values
    reason = "upgrade dynamo_ray" if bad == "newer" else "is damaged"

    one = dr("get", key + "b")
    assert (one.code, one.out) == (0, UNREADABLE[bad]) and reason in one.err
    several = dr("get", key + "a")
    assert (several.code, several.out) == (6, b"") and reason in several.err
    assert "put" not in several.err.replace(key, "")
    lines = dr("get", key + "a", "--all").lines
    assert tuple(base64.b64decode(line["base64"]) for line in lines) == stored
    assert all(reason in line["problem"] and "contents" not in line for line in lines)

    scan = dr("get", "--prefix", key)
    assert scan.code == 0 and "2 shared value(s) are printed as stored" in scan.err
    assert all(value in scan.out for value in stored) and scan.out.endswith(b"c\ttrue\n")

    file = str(tmp_path / "dump.ndjson")
    assert dr("dump", file, "--prefix", key, "--json").json["values"] == len(stored) + 2
    assert dr("load", file, "--prefix", "copy/").code == 0
    assert set(client.get(f"copy/{key}a").values) == set(stored)
    assert "holds a shared value" in dr("put", key + "a", "v").err


# ---- put and delete


@pytest.mark.parametrize("name, kind", [("cart", "set"), ("user", "dict"), ("flag", "flag")])
def test_put_and_delete_of_a_crdt_key_are_refused_with_advice(dr, client, key, name, kind):
    fill(client, key)
    key += name
    before = client.get(key, r=3)
    context = base64.b64encode(before.context).decode()
    for command in (
        ["put", key, "v"],
        ["put", key, "v", "--concurrent"],
        ["put", key, "v", "--context", context, "--json"],
        ["delete", key],
        ["delete", key, "--context", context, "--json"],
    ):
        done = dr(*command)
        assert (done.code, done.err.count("\n")) == (8, 1)
        assert [one["error"] for one in done.lines] == ["refused"] * ("--json" in command)
        assert f"holds a shared {kind}" in done.err and f"client.shared_{kind}(key)" in done.err
        assert "--force" in done.err and ("clear()" in done.err) == (command[0] == "delete")
    assert client.get(key, r=3).context == before.context


def test_force_option_lets_put_and_delete_replace_a_crdt(dr, client, key):
    fill(client, key)
    assert dr("put", key + "cart", "v", "--force").code == 0
    assert dr("get", key + "cart").out == b"v"
    done = dr("delete", key + "user", "--force")
    assert done.code == 0 and done.err.startswith("deleted")
    assert dr("get", key + "user").code == 3
    assert dr("put", key + "flag", "v", "--exact").code == 0  # another namespace
    assert dr("put", key, "v", "--force", "--exact").code == 2
    assert dr("delete", key, "--force", "--exact").code == 2
    assert dr("delete", "--prefix", key, "--force", "--yes").code == 2


@pytest.mark.parametrize("options", [("--force",), ("--yes", "--prefix")])
def test_concurrent_compaction_does_not_undo_a_delete(dr, client, key, monkeypatch, options):
    write_back = AsyncClient._write_back

    async def after_the_delete(*arguments):
        assert (await asyncio.to_thread(dr, "delete", *options, key)).code == 0
        return await write_back(*arguments)

    (items := client.shared_set(key)).update(["a", "b"])
    monkeypatch.setattr(AsyncClient, "_write_back", after_the_delete)
    items.discard("a")
    assert not items.read()


def test_put_of_the_bytes_of_a_crdt_creates_a_copy_of_the_crdt(dr, client, key):
    uncompacted_set(client, key + "a")
    client.shared_set(key + "b").add("old")
    assert dr("put", key + "b", "-", stdin=client.get(key + "a").value).code == 0
    assert dr("get", key + "b").json == ["bread", "milk", "tea"]


@pytest.mark.parametrize("error", [UnavailableError(2, 1), OperationTimeoutError(2, 1, False)])
def test_put_and_delete_proceed_if_the_read_that_checks_for_a_crdt_fails(
    dr, client, key, monkeypatch, error
):
    async def get(*_, **__):
        raise error

    fill(client, key)
    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "get", get)
        assert dr("put", key + "cart", "v").code == 0
        assert dr("delete", key + "user").code == 0
    assert (client.get(key + "cart").values, client.get(key + "user").values) == ((b"v",), ())


def test_crdts_need_no_force_option_to_be_overwritten_by_load_or_deleted_by_prefix(dr, client, key):
    fill(client, key)
    row = json.dumps({"key": key + "cart", "value": "v"}).encode()
    assert dr("load", "-", "--value", "value", stdin=row).code == 0
    assert dr("get", key + "cart").out == b"v"
    assert dr("delete", "--prefix", key, "--yes", "--json").json["deleted"] == 4
    assert list(client.keys(key)) == []


# ---- dumps and backups


@pytest.mark.parametrize("name", ["dump.ndjson", "dump.parquet", "-"])
def test_dump_has_one_row_per_crdt_and_can_be_loaded_again(dr, client, key, other, tmp_path, name):
    fill(client, key)
    file = tmp_path / ("piped.ndjson" if name == "-" else name)
    done = dr("dump", "-" if name == "-" else str(file), "--prefix", key, "-c", "carts")
    assert done.code == 0 and "dumped 4 keys, 4 values" in done.err
    if name == "-":
        file.write_bytes(done.out)
    if name == "dump.parquet":
        rows = pq.read_table(file).to_pylist()
    else:
        rows = [json.loads(line) for line in file.read_bytes().splitlines()[1:]]
        shown = {row["key"]: row["contents"] for row in rows if "contents" in row}
        assert len(shown) == 3
        assert shown == {one: json.loads(dr("get", one, "-c", "carts").out) for one in shown}
    assert [(row["sibling"], row["siblings"]) for row in rows] == [(0, 1)] * 4

    assert dr("load", str(file), "-c", "other").code == 0
    with client_of(other) as elsewhere:
        check_working(elsewhere, key)
    assert dr("load", str(file), "--prefix", "copy/", "-c", "carts").code == 0
    check_working(client, "copy/" + key)
    check_working(client, key)  # the copy was independent

    assert dr("load", str(file), "-c", "carts").code == 0  # goes back to the dumped contents
    check_working(client, key)


def test_dump_of_a_set_that_outgrew_the_value_limit_can_be_loaded(dr, tmp_path, at_home):
    settings = SMALL["settings"]
    settings = replace(settings, limits=replace(settings.limits, value_bytes=2000))
    items = {letter * 900 for letter in "abc"}
    with Threaded(tmp_path / "tight", **{**SMALL, "settings": settings}) as tight:
        with client_of(known_as("tight", tight)) as client:
            for item in items:
                client.shared_set("big").add(item)
            assert dr("dump", str(tmp_path / "dump.ndjson")).code == 0
            assert dr("load", str(tmp_path / "dump.ndjson"), "--prefix", "copy/").code == 0
            assert client.shared_set("copy/big").read() == items


def test_backup_restores_into_an_empty_cluster_and_merges_into_a_live_one(
    dr, carts, client, key, other, tmp_path, monkeypatch
):
    internals = {
        name: ClusterInternals(one.cluster.config, one.cluster.view(), one.cluster.secrets)
        for name, one in {"carts": carts, "other": other}.items()
    }
    monkeypatch.setattr(cli.repair.backup, "internals_of", internals.__getitem__)
    fill(client, key)
    backup = dr("backup", "create", str(tmp_path / "backups"), "-c", "carts").out.decode().strip()

    def restore(name: str) -> None:
        assert dr("backup", "restore", backup, name, "--yes").code == 0

    restore("other")
    with client_of(other) as elsewhere:
        check_working(elsewhere, key)
        restore("other")
        assert elsewhere.shared_set(key + "cart").read() == {"bread", "eggs", "rice", "tea"}

    check_working(client, key)  # removes the milk and clears the flag
    restore("carts")
    assert client.shared_set(key + "cart").read() == {"bread", "eggs", "rice", "tea"}
    assert client.shared_dict(key + "user").read() == {"name": "Ada", "tags": set()}
    assert not client.shared_flag(key + "flag").is_set()


def test_restore_into_another_cluster_changes_a_set_of_the_same_key_only_if_asked(
    dr, carts, client, key, other, tmp_path, monkeypatch
):
    found = ClusterInternals(other.cluster.config, other.cluster.view(), other.cluster.secrets)
    monkeypatch.setattr(cli.repair.backup, "internals_of", {"other": found}.__getitem__)
    uncompacted_set(client, key)
    backup = dr("backup", "create", str(tmp_path / "backups"), "-c", "carts").out.decode().strip()
    with client_of(other) as elsewhere:
        elsewhere.shared_set(key).add("rice")
    assert dr("backup", "restore", backup, "other", "--yes", "--prefix", key).code == 8
    assert dr("get", key, "-c", "other").json == ["rice"]
    assert dr("backup", "restore", backup, "other", "--yes", "--overwrite").code == 0
    assert dr("get", key, "-c", "other").json == ["bread", "milk", "tea"]


def test_data_inspect_does_not_count_crdt_siblings_as_conflicts(dr, tmp_path):
    with Threaded(tmp_path / "data", **SMALL) as threaded, client_of(threaded) as client:
        fill(client, "")
        client.put("plain", b"second", CONCURRENT)
        client.put("mixed", b"plain")
        client.shared_set("mixed").add("a")
    [node] = dr("data", "inspect", str(tmp_path / "data" / "n1"), "--json").json["nodes"]
    assert [node["counts"][name] for name in ("keys", "shared", "siblings")] == [5, 3, 2]
