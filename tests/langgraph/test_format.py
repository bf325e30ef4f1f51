"""Data that was stored in format 1 must stay readable, and new data must keep that format.

tests/stored/langgraph/format1.json holds the keys that `write_sample` wrote when the format was
introduced, with their values compressed. Never rewrite it; a new format gets a sample of its own.
"""

import base64
import json
import zlib
from pathlib import Path

import pytest
from langgraph.types import Command, interrupt

from dynamo_ray.langgraph import DynamoRaySaver, DynamoRayStore, UnreadableDataError, records
from tests.langgraph.harness import chain, checkpoint_of, delta_log, new_prefix, on

SAMPLE = Path(__file__).parents[1] / "stored" / "langgraph" / "format1.json"
THREAD, LARGE = "trip/1", "x" * 1_200_000


def graph_of(saver):
    return chain(saver, chain(True, "sub"), lambda _: {"log": [interrupt("?")]}, state=delta_log())


def write_sample(client):
    """Write a pruned and continued thread that awaits an answer, a large value, and an item."""
    saver = DynamoRaySaver(client, prefix="sample")
    graph = graph_of(saver)
    for number in range(3):
        graph.invoke({"log": [str(number) * 3000]}, on(THREAD), durability="sync")
        if number == 1:
            saver.prune([THREAD])
    saver.put(on("large"), checkpoint_of(file=LARGE), {"step": 0}, {})
    DynamoRayStore(client, prefix="sample").put(("users", "a/b"), "likes", {"tea": True})


@pytest.fixture(scope="module")
def sample():
    stored = json.loads(SAMPLE.read_text())
    return {key: zlib.decompress(base64.b64decode(value)) for key, value in stored.items()}


def test_sample_can_be_read_and_continued(client, sample):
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


def test_heads_and_pages_are_still_written_as_in_the_sample(sample):
    heads = [value for key, value in sample.items() if "/head/" in key]
    pages = [value for key, value in sample.items() if "/page/" in key]
    assert heads and [records.encode_head(records.decode_head(one)) for one in heads] == heads
    assert pages and [records.encode_page(records.decode_page(one)) for one in pages] == pages


def test_unknown_format_is_neither_read_nor_overwritten(client):
    prefix, future = new_prefix(), records.pack((2, {}))
    client.exact.put_many({f"{prefix}/head/t": future, f"{prefix}/item/a/!k": b'{"format": 2}'})
    saver, store = DynamoRaySaver(client, prefix=prefix), DynamoRayStore(client, prefix=prefix)
    for call in (
        lambda: saver.get_tuple(on()),
        lambda: saver.put(on(), checkpoint_of(), {}, {}),
        lambda: saver.delete_thread("t"),
        lambda: store.put(("a",), "k", {}),
    ):
        with pytest.raises(UnreadableDataError, match=r"has format 2.*upgrade dynamo-ray"):
            call()
