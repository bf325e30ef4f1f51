"""A dump has objects of several keys whole, and `load` mixes none with a live one."""

import asyncio
import json
import os

import pytest

import dynamo_ray

pytestmark = pytest.mark.extended
TYPES = "dynamo-ray:columns:"


@pytest.fixture
def client(fragile):
    with dynamo_ray.connect("fragile", timeout_s=30) as client:
        yield client


class Thread:
    def __init__(self, client):
        self.harness = pytest.importorskip("tests.langgraph.harness")
        self.saver = pytest.importorskip("dynamo_ray.langgraph").DynamoRaySaver(client)

    def grow(self):
        for _ in range(5):
            asyncio.run(self.harness.step(self.saver, metadata={"p": os.urandom(3900).hex()}))

    def history(self):
        return asyncio.run(self.harness.contents(self.saver))


def dumped(dr, *options):
    done = dr("dump", "-", "-c", "fragile", *options)
    assert done.code == 0
    return done.out


def load(dr, dump, *options):
    return dr("load", "-", "-c", "fragile", *options, stdin=dump)


def types(**columns):
    return json.dumps({"format": 1, "columns": columns}).encode()


@pytest.mark.parametrize(
    "options", [(), ("--prefix", "langgraph/head/t"), ("--prefix", "langgraph/head/t/", "--exact")]
)
def test_thread_is_loaded_whole_or_not_at_all(dr, client, options):
    (thread := Thread(client)).grow()
    client.put("k", b"old")
    saved, dump = thread.history(), dumped(dr, *options)
    assert load(dr, dump, *options[2:]).code == 0
    thread.grow()
    client.put("k", b"new")
    later = thread.history()
    for has_head in True, False:
        done = load(dr, dump, *options[2:])
        assert done.code == 8 and "delete_thread" in done.err and client.get("k").value == b"new"
        assert thread.history() == (later if has_head else [])
        client.exact.delete("langgraph/head/t")
    thread.saver.delete_thread("t")
    assert load(dr, dump, *options[2:]).code == 0
    thread.grow()
    assert thread.history()[5:] == saved


def test_item_of_one_key_is_replaced_but_not_one_of_several(dr, client):
    store = pytest.importorskip("dynamo_ray.langgraph").DynamoRayStore(client)
    store.put(("a",), "k", {"v": 1})
    dump = dumped(dr)
    store.put(("a",), "k", {"v": 2})
    assert load(dr, dump).code == 0 and store.get(("a",), "k").value == {"v": 1}
    store.put(("a",), "k", {"v": os.urandom(1_100_000)})
    assert load(dr, dump).code == 8


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_set_that_has_grown_stays_and_one_that_began_again_is_refused(dr, client):
    client.exact.first_seen(["a"])
    dump = dumped(dr, "--prefix", "dynamo-ray:first-seen:id:")
    client.exact.first_seen(["b"])
    assert load(dr, dump).code == 0
    assert client.exact.first_seen(["a", "b", "c"]) == [False, False, True]
    client.exact.forget_seen()
    client.exact.first_seen(["d"])
    assert load(dr, dump).code == 8
    client.exact.forget_seen()
    assert load(dr, dump).code == 0
    assert client.exact.first_seen(["a", "d"]) == [False, True]


def test_keys_that_only_resemble_a_thread_are_dumped_and_replaced(dr, client):
    keys = ["git/head/main", f"docs/data/manual/{'0' * 20}/page/1"]
    client.exact.put_many(dict.fromkeys(keys, b"old"))
    dump = dumped(dr)
    client.exact.put_many(dict.fromkeys(keys, b"new"))
    assert load(dr, dump).code == 0
    assert [client.exact.get(key).value for key in keys] == [b"old", b"old"]


def test_rows_bring_their_column_types_which_keep_later_columns(dr, client):
    client.put("t:1", b"{}")
    client.exact.put_many(dict.fromkeys([TYPES + "t:", TYPES + "u:"], first := types(a=["date32"])))
    assert load(dr, dump := dumped(dr, "--prefix", "t:1"), "--prefix", "copy:").code == 0
    assert [*client.exact.keys("")] == [(TYPES + x).encode() for x in ("copy:t:", "t:", "u:")]
    assert client.exact.get(TYPES + "copy:t:").value == first
    for live, code in (types(a=["date32"], b=["binary"]), 0), (types(a=["binary"]), 8):
        client.exact.put(TYPES + "t:", live)
        assert load(dr, dump).code == code and client.exact.get(TYPES + "t:").value == live


def test_item_of_several_keys_is_not_loaded_under_another_prefix(dr, client):
    store = pytest.importorskip("dynamo_ray.langgraph").DynamoRayStore(client)
    store.put(("a",), "k", {"v": os.urandom(1_100_000)})
    done = load(dr, dumped(dr), "--prefix", "copy-")
    assert done.code == 8 and "--prefix" in done.err
    assert [*client.exact.keys("copy-")] == []
