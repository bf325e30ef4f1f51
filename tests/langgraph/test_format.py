"""Data that was stored in an earlier release must stay readable, and formats must not change.

tests/stored/langgraph/ holds the keys that the `write_sample` functions wrote when their
formats were introduced, with the values compressed. Never rewrite them; a new format gets a sample
of its own.
"""

import base64
import json
import zlib
from datetime import date
from pathlib import Path
from uuid import UUID

import pytest
from langgraph.types import Command, interrupt

from dynamo_ray.add_ons import keys as add_on_keys
from dynamo_ray.langgraph import DynamoRaySaver, DynamoRayStore, UnreadableDataError
from dynamo_ray.langgraph.threads import heads, records
from tests.langgraph.harness import chain, checkpoint_of, delta_log, new_prefix, on

SAMPLE = Path(__file__).parents[1] / "stored" / "langgraph" / "format1.json"
THREAD, LARGE = "trip/1", "x" * 1_200_000
MESSAGES_3 = [letter * 2500 for letter in "abcdefghijkl"]
ITEMS_2 = {
    "typed": {1: (date(2026, 1, 2), b"\xff"), "sets": [{2**70}, frozenset([UUID(int=7)])]},
    "large": {"text": LARGE},
    "long" * 300: {},
}


def graph_of(saver):
    return chain(saver, chain(True, "sub"), lambda _: {"log": [interrupt("?")]}, state=delta_log())


def write_sample(client, message_bytes=3000):
    """Write a pruned and continued thread that awaits an answer, a large value, and an item."""
    saver = DynamoRaySaver(client, prefix="sample")
    graph = graph_of(saver)
    for number in range(3):
        graph.invoke({"log": [str(number) * message_bytes]}, on(THREAD), durability="sync")
        if number == 1:
            saver.prune([THREAD])
    saver.put(on("large"), checkpoint_of(file=LARGE), {"step": 0}, {})
    DynamoRayStore(client, prefix="sample").put(("users", "a/b"), "likes", {"tea": True})


def write_sample_2(client):
    """Write a thread with pages, newest checkpoint first, and items that are no plain JSON."""
    saver, store = DynamoRaySaver(client, prefix="two"), DynamoRayStore(client, prefix="two")
    for number in reversed(range(1, 9)):
        checkpoint = checkpoint_of(text=str(number) * 6000) | {"id": str(number)}
        saver.put(on(checkpoint_id=str(number - 1)), checkpoint, {}, {})
    for key, value in ITEMS_2.items():
        store.put(("a",), key, value)


def write_sample_3(client):
    """Write a thread whose checkpoints, in its head and in pages, share the parts of a list."""
    graph = chain(DynamoRaySaver(client, prefix="three"), *MESSAGES_3)
    graph.invoke({"log": []}, on(), durability="sync")


def write_sample_4(client):
    """Write a thread whose compressed head two runs have extended."""
    graph = chain(DynamoRaySaver(client, prefix="four"), *"abcd")
    for _ in range(2):
        graph.invoke({"log": []}, on(), durability="sync")


def read_sample(path):
    stored = json.loads(path.read_text())
    return {
        key.encode("latin-1"): zlib.decompress(base64.b64decode(value))
        for key, value in stored.items()
    }


@pytest.fixture(scope="module")
def sample():
    return read_sample(SAMPLE)


@pytest.mark.extended
def test_sample_of_format_2_can_be_read(client):
    client.exact.put_many(read_sample(SAMPLE.with_name("format2.json")))
    saver, store = DynamoRaySaver(client, prefix="two"), DynamoRayStore(client, prefix="two")
    assert saver.get(on())["channel_values"] == {"text": "8" * 6000}
    assert [one.checkpoint["id"] for one in saver.list(on())] == list("87654321")
    assert {item.key: item.value for item in store.search(("a",))} == ITEMS_2


@pytest.mark.extended
def test_sample_of_format_3_can_be_read_and_continued(client):
    sample = read_sample(SAMPLE.with_name("format3.json"))
    assert records.unpack(sample[b"three/head/t"])[0] == 3
    assert add_on_keys.is_value_of(add_on_keys.KeyKind.HEAD, sample[b"three/head/t"])
    client.exact.put_many(sample)
    graph = chain(DynamoRaySaver(client, prefix="three"), "more")
    logs = [one.values["log"] for one in graph.get_state_history(on())]
    assert logs == [*(MESSAGES_3[:count] for count in reversed(range(13))), []]
    graph.invoke({"log": []}, on())
    assert graph.get_state(on()).values["log"] == [*MESSAGES_3, "more"]


@pytest.mark.extended
def test_sample_of_format_4_can_be_read_and_continued(client):
    sample = read_sample(SAMPLE.with_name("format4.json"))
    value = sample[b"four/head/t"]
    assert records.unpack(value)[0] == 4 and add_on_keys.is_value_of(
        add_on_keys.KeyKind.HEAD, value
    )
    assert heads.encode_head(*heads.decode_head(value)) == value
    client.exact.put_many(sample)
    graph = chain(DynamoRaySaver(client, prefix="four"), "more")
    assert [one.metadata["step"] for one in graph.get_state_history(on())] == [*range(10, -2, -1)]
    graph.invoke({"log": []}, on())
    assert graph.get_state(on()).values["log"] == [*"abcdabcd", "more"]


@pytest.mark.extended
def test_data_without_new_features_stays_readable_for_earlier_releases(client, monkeypatch):
    monkeypatch.setattr(heads, "PLAIN_BYTES", 1 << 20)
    client.exact.delete_many(list(client.exact.keys("sample/")))
    write_sample(client, message_bytes=200)  # so that no list is split
    assert any(b"/page/" in key for key in client.exact.keys("sample/"))
    for key, found in client.exact.scan("sample/"):
        if b"/head/" in key or b"/page/" in key:
            assert records.unpack(found.value)[0] == 1
        elif b"/item/" in key:
            assert json.loads(found.value)["format"] == 1
    client.exact.delete_many(list(client.exact.keys("sample/")))


@pytest.mark.extended
def test_thread_stored_by_an_earlier_release_can_be_read_and_continued(client, sample):
    client.exact.put_many(sample)
    saver = DynamoRaySaver(client, prefix="sample")
    graph = graph_of(saver)
    state = graph.get_state(on(THREAD))
    assert {*state.values["log"]} == {"0" * 3000, "1" * 3000, "2" * 3000, "sub"}
    assert [one.metadata["step"] for one in graph.get_state_history(on(THREAD))] == [7, 6, 5, 4]
    assert graph.invoke(Command(resume="yes"), on(THREAD))["log"] == [*state.values["log"], "yes"]
    assert saver.get(on("large"))["channel_values"] == {"file": LARGE}
    (item,) = DynamoRayStore(client, prefix="sample").search(("users",))
    assert (item.namespace, item.key, item.value) == (("users", "a/b"), "likes", {"tea": True})


@pytest.mark.parametrize("name", ["format1.json", "format2.json", "format3.json"])
def test_thread_records_are_encoded_as_in_the_stored_sample(name):
    sample = read_sample(SAMPLE.with_name(name))
    values = [value for key, value in sample.items() if b"/head/" in key]
    pages = [value for key, value in sample.items() if b"/page/" in key]
    assert values and [heads.encode_head(*heads.decode_head(one)) for one in values] == values
    assert pages and [records.encode_page(records.decode_page(one)) for one in pages] == pages


@pytest.mark.extended
def test_unknown_format_is_neither_read_nor_overwritten(client):
    prefix, future = new_prefix(), records.pack((5, {}))
    client.exact.put_many({f"{prefix}/head/t": future, f"{prefix}/item/a/!k": b'{"format": 3}'})
    saver, store = DynamoRaySaver(client, prefix=prefix), DynamoRayStore(client, prefix=prefix)
    for call in (
        lambda: saver.get_tuple(on()),
        lambda: saver.put(on(), checkpoint_of(), {}, {}),
        lambda: saver.delete_thread("t"),
        lambda: store.put(("a",), "k", {}),
    ):
        with pytest.raises(UnreadableDataError, match=r"has format [35].*upgrade dynamo-ray"):
            call()
