"""Tests of --db, and of the refusal to write keys that no Redis client could reach."""

import pytest

import dynamo_ray
from dynamo_ray.cluster.maintenance.backups import database_number
from tests.cli.repair.test_backup import inside  # noqa: F401 (a fixture)

pytestmark = pytest.mark.extended

PARTITIONS = 8
DB = "dynamo-ray:first-seen:db:"
TABLE = "load", "-", "--format", "csv", "--key", "id", "--value", "v"
IN_0 = {"a": b"0", "game/turn/1": b"white", "z": b"0"}
IN_1 = {f"{DB}1:a": b"1", f"{DB}1:b": b"1"}
OWN = {"dynamo-ray:columns:": b"types", "app/turn/1": b"dynamo-ray:turn:x"}
ALL = IN_0 | IN_1 | OWN | {f"{DB}10:a": b"10"}


@pytest.fixture
def exact(carts):
    with dynamo_ray.connect("carts", timeout_s=30) as client:
        client.exact.delete_many(list(client.exact.keys()))
        client.exact.put_many(ALL)
        client.exact.renew(f"{DB}1:b", 900)
        yield client.exact


def stored(exact):
    return {key.decode(): found.value for key, found in exact.scan()}


def test_keys_lists_what_the_clients_of_a_database_see(dr, exact):
    for options, names in {
        "0": "a game/turn/1 z",
        "0 --after a --limit 1": "game/turn/1",
        "0 dynamo": "",
        "1 --exact": "a b",
        "1 b": "b",
        "1 --after a": "b",
        "2": "",
    }.items():
        listed = dr("keys", "--db", *options.split())
        assert (listed.code, listed.out.decode().split()) == (0, names.split())


@pytest.mark.parametrize("suffix", ["ndjson", "csv", "parquet"])
def test_dump_of_one_database_loads_into_another(dr, exact, tmp_path, suffix):
    for source, target in ("0", "3"), ("1", "0"):
        file = str(tmp_path / f"{source}.{suffix}")
        assert dr("dump", file, "--db", source).code == dr("load", file, "--db", target).code == 0
    copies = {f"{DB}3:{key}": value for key, value in IN_0.items()} | {"a": b"1", "b": b"1"}
    assert stored(exact) == ALL | copies
    assert exact.get("b").left_s and not exact.get("a").left_s


def test_prefix_applies_within_the_database(dr, exact, tmp_path):
    dump = dr("dump", "-", "--db", "1", "--prefix", "a")
    assert [row["key"] for row in dump.lines[1:]] == ["a"]
    assert dr("load", "-", "--db", "2", "--prefix", "p:", stdin=dump.out).code == 0
    (tmp_path / "files").mkdir()
    (tmp_path / "files/f").write_bytes(b"file")
    assert dr("load", str(tmp_path / "files"), "--db", "2").code == 0
    assert stored(exact) == ALL | {f"{DB}2:p:a": b"1", f"{DB}2:f": b"file"}


def test_dump_with_stored_prefixes_loads_into_any_database(dr, exact):
    dump = dr("dump", "-", "--exact", "--prefix", f"{DB}10:").out
    for options in "--db 0", "--db 2", f"--exact --prefix {DB}3:p:":
        assert dr("load", "-", *options.split(), stdin=dump).code == 0
    assert stored(exact) == ALL | dict.fromkeys(["a", f"{DB}2:a", f"{DB}3:p:a"], b"10")


def test_dump_of_several_databases_loads_only_into_the_same_ones(dr, exact):
    dump = dr("dump", "-", "--exact").out
    exact.delete_many(list(ALL))
    refused = dr("load", "-", "--db", "2", stdin=dump)
    assert refused.code == 2 and "keys of Redis databases" in refused.err and not stored(exact)
    assert dr("load", "-", "--exact", stdin=dump).code == 0 and stored(exact) == ALL


def test_prefix_leaves_each_key_of_a_dump_in_its_database(dr, exact):
    exact.delete_many(list(OWN))
    before, dump = stored(exact), dr("dump", "-", "--exact").out
    assert dr("load", "-", "--exact", "--prefix", f"{DB}3", stdin=dump).code == 1
    assert dr("load", "-", "--exact", "--prefix", "p:", stdin=dump).code == 0
    copies = {f"{DB}1:p:a": b"1", f"{DB}1:p:b": b"1", f"{DB}10:p:a": b"10"}
    assert stored(exact) == before | copies | {f"p:{key}": value for key, value in IN_0.items()}


def test_no_command_writes_a_key_outside_the_databases(dr, exact):
    for key in f"{DB}0:k", f"{DB}16:k", f"{DB}01:k", f"{DB}1k", f"{DB}1:":
        for command in f"put {key} v --exact", f"add {key}", f"lock {key} -- true":
            assert dr(*command.split()).code == 2
        assert dr(*TABLE, "--exact", stdin=f"id,v\n{key},x\n".encode()).code == 1
    for options, key, code in [
        (f"--exact --prefix {DB}0:", "k", 2),
        (f"--exact --prefix {DB}1", "k", 1),
        (f"--prefix {DB}1:", "k", 2),
        (f"--db 1 --prefix {DB}1:", "k", 2),
        ("--db 16", "k", 2),
        ("--db 0", "langgraph/head/t", 1),
        ("--db 1", "k" * 1000, 1),
        ("--db 1", f"{DB}2:", 1),
    ]:
        assert dr(*TABLE, *options.split(), stdin=f"id,v\n{key},x\n".encode()).code == code
    assert dr("put", f"{DB}1:k", "v").code == 2
    assert stored(exact) == ALL and not dr("keys", "dynamo-ray:").out


def test_prefix_of_no_database_is_refused_unless_keys_have_it(dr, exact, tmp_path):
    file = tmp_path / "dump.csv"
    for command, ordinary in (["keys"], []), (["dump", str(file), "--prefix"], ["--no-exact"]):
        for options in (f"{DB}0:", "--exact"), (f"{DB}1:", *ordinary):
            refused = dr(*command, *options)
            assert refused.code == 2 and "--db" in refused.err and not file.exists()
    for options in (f"{DB}0:", "--exact", "--json"), (f"{DB}1:",):
        refused = dr("delete", "--yes", "--prefix", *options)
        assert refused.code == 2 and "nothing was deleted" in refused.err
    assert dr("delete", "--yes", "--prefix", f"{DB}2:", "--exact").code == 0
    assert "no Redis database" in dr("get", "--prefix", f"{DB}0:", "--exact").err
    exact.put(f"{DB}0:stray", b"x")
    assert dr("keys", f"{DB}0:", "--exact").out == f"{DB}0:stray\n".encode()
    assert dr("delete", "--prefix", f"{DB}0:", "--exact", "--yes").code == 0
    assert stored(exact) == ALL


@pytest.mark.parametrize("how", ["--only-missing", "--overwrite"])
def test_restore_changes_and_counts_only_one_database(dr, exact, carts, inside, tmp_path, how):  # noqa: F811
    inside("carts", carts)
    dr("put", "ordinary", "x")
    where = dr("backup", "create", str(tmp_path)).out.decode().strip()
    restore = "backup", "restore", where, how, "--yes", "--json", "--db"
    dr("delete", "ordinary")
    dr("put", "later", "x")
    exact.delete_many(list(ALL))
    assert dr(*restore, "1", "--prefix", "b").code == 0 and stored(exact) == {f"{DB}1:b": b"1"}
    assert dr(*restore, "1").code == 0 and stored(exact) == IN_1
    report = dr(*restore, "0").json
    assert stored(exact) == IN_1 | IN_0 and dr("get", "ordinary").code == 3
    assert {name: n for name, n in report["exact"]["counts"].items() if n} == {"restored": 3}
    assert not any(report["ordinary"].values())
    empty = dr(*restore, "2")
    assert empty.code == 3 and "Redis database 2" in empty.err


@pytest.mark.parametrize("db", [-1, 16, "1", True])
def test_restore_from_python_refuses_other_databases(db):
    with pytest.raises(dynamo_ray.BadRequestError):
        database_number(db)
