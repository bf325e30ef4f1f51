"""Tests that our own objects stay usable after any release has stored them with `cloudpickle`.

Each release wrote its part of `pickles/objects.json.xz` with `pickles/write_objects.py`, on Python
3.14. The file is never regenerated. A sample has a name, its pickle, and the fields that it had.
"""

import asyncio
import base64
import dataclasses
import importlib
import inspect
import json
import lzma
import pickle
import uuid
from contextlib import nullcontext
from pathlib import Path

import numpy
import pyarrow as pa
import pytest
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

import dynamo_ray
import dynamo_ray.langgraph
import dynamo_ray.testing
from dynamo_ray.codecs import unpickling

SAMPLES = json.loads(
    lzma.decompress((Path(__file__).parent / "pickles/objects.json.xz").read_bytes())
)
CODEC = dynamo_ray.codec("cloudpickle")
PUBLIC = {
    name: getattr(package, name)
    for package in (dynamo_ray, dynamo_ray.langgraph, dynamo_ray.testing)
    for name in package.__all__
}
# These do not work under 0.11 either, because the private attributes of their classes have changed.
LOST = {
    *((release, "Range") for release in SAMPLES if release not in ("0.10.0", "0.11.0")),
    *((release, "ExactKeys") for release in ("0.3.0", "0.4.0", "0.5.0", "0.6.0, level 5")),
    *(("0.6.0, level 8", name) for name in ("DynamoRayStore", "Turn")),
}
USES = {}


def pickle_of(release, name):
    return base64.b64decode(SAMPLES[release][name]["pickle"])


def use_of(*names):
    """Register the function that works with the samples of these names, and checks the results."""
    return lambda use: USES.update(dict.fromkeys(names, use))


@pytest.fixture(scope="module")
def client():
    """A client of the cluster to which all loaded clients are redirected."""
    with dynamo_ray.testing.InProcessCluster(), dynamo_ray.connect("shop", timeout_s=10) as one:
        yield one


def assert_fields(value, fields, path):
    """Check that each field which a record still has is as it was stored."""
    if isinstance(fields, dict):
        names = getattr(value, "_fields", None) or [one.name for one in dataclasses.fields(value)]
        assert fields.keys() & set(names), path
        for name in fields.keys() & set(names):
            assert_fields(getattr(value, name), fields[name], f"{path}.{name}")
    elif isinstance(fields, list):
        for at, (one, its_fields) in enumerate(zip(value, fields, strict=True)):
            assert_fields(one, its_fields, f"{path}[{at}]")
    else:
        assert repr(value) == fields, path


def check_record(sample, kind):
    assert type(sample.value).__name__ == kind
    assert_fields(sample.value, sample.fields, kind)


@use_of("Written", "ExactWritten", "ExactFound", "RedisStatus", "Usage", "Activity", "Staleness")
def _(sample):
    check_record(sample, sample.name)
    assert type(sample.value) is PUBLIC.get(sample.name, type(sample.value))
    assert CODEC.decode(CODEC.encode(sample.value)) == sample.value
    assert str(sample.value)


@use_of("Sibling")
def _(sample):
    assert isinstance(sample.value, dynamo_ray.Sibling)
    assert (sample.value.value, sample.value.wall_ms) == (b"milk", 7)


@use_of("Trace")
def _(sample):
    check_record(sample, "Trace")
    assert sample.value.to_dict()["operation"] == "put" and "traced" in sample.value.draw()


@use_of("Status")
def _(sample):
    status = sample.value
    check_record(sample, "Status")
    assert isinstance(status, dynamo_ray.Status) and status.healthy and not status.slow_members
    assert [node.name for node in status.nodes] == ["n1", "n2", "n3", "n4"]
    assert "4 of 4 nodes up" in repr(status)
    if sample.release == "0.11.0":  # earlier ones lack the fields that were added later
        assert json.loads(json.dumps(status.to_dict()))["partitions"] == 8


@use_of("Status, full")
def _(sample):
    check_record(sample, "Status")


@use_of(
    *(f"result of {name}" for name in ("restore", "scale_coordinators", "upgrade", "restart")),
    *(f"result of {name}" for name in ("change_settings", "problems", "slow_members")),
)
def _(sample):
    assert_fields(sample.value, sample.fields, sample.name)


@use_of("Found", "Found, decoded")
def _(sample):
    found = sample.value
    assert isinstance(found, dynamo_ray.Found) and found.context and not found.degraded
    assert found.value == (b'["milk"]' if sample.name == "Found" else ["milk"])


@use_of("Found, siblings")
def _(sample):
    assert sorted(sample.value.values) == [b'["eggs"]', b'["milk"]']
    assert json.loads(sample.value.value) == ["eggs", "milk"]


@use_of("Found, nested")
def _(sample):
    assert isinstance(sample.value.value.redis, dynamo_ray.RedisStatus)


@use_of("ConflictError", "KeyTooLargeError", "BatchError", "ConditionFailedError")
def _(sample):
    error = sample.value
    assert type(error) is PUBLIC[sample.name] and repr(error) == sample.fields
    match error:
        case dynamo_ray.ConflictError():
            values = [getattr(one, "value", one) for one in error.siblings]  # bytes up to 0.6
            assert sorted(values) == [b'["eggs"]', b'["milk"]']
        case dynamo_ray.KeyTooLargeError():
            assert (error.size, error.limit) == (70_000, 1024)
        case dynamo_ray.BatchError():
            assert isinstance(error.results["a"], dynamo_ray.Written)
            assert error.failures["b"].size == 5_000_000
        case _:
            assert error.value == b"milk"


@use_of("ThreadBusyError")
def _(sample):
    assert type(sample.value) is dynamo_ray.langgraph.ThreadBusyError
    assert sample.value.thread_id == "t1"


@use_of("Client")
def _(sample, client):
    for item in b'["milk"]', b'["eggs"]':
        sample.value.put(sample.key, item, dynamo_ray.CONCURRENT, w=3)
    assert json.loads(sample.value.get(sample.key).value) == ["eggs", "milk"]


@use_of("Client, codec")
def _(sample, client):
    sample.value.put(sample.key, ["milk"])
    assert client.get(sample.key).value == b'["milk"]'


@use_of("Client.get")
def _(sample, client):
    client.put(sample.key, b"milk")
    assert sample.value(sample.key).value == b"milk"


@use_of("AsyncClient", "AsyncClient, lazy")
def _(sample, client):
    asyncio.run(sample.value.put(sample.key, b"milk"))
    assert client.get(sample.key).value == b"milk"


@use_of("ExactKeys", "AsyncExactKeys")
def _(sample, client):
    finished(sample.value.put(sample.key, b"milk"))
    assert client.exact.get(sample.key).value == b"milk"


@use_of("ExactKeys.first_seen")
def _(sample, client):
    assert [sample.value([sample.key]) for _ in range(2)] == [[True], [False]]


@use_of("Range")
def _(sample, client):
    client.put(f"key:{sample.key}", b"")
    assert f"key:{sample.key}".encode() in list(sample.value)


@use_of("SharedSet", "AsyncSharedSet")
def _(sample, client):
    finished(sample.value.add(sample.key))
    assert sample.key in client.shared_set("set")


@use_of("SharedSet, field")
def _(sample, client):
    sample.value.add(sample.key)
    assert sample.key in client.shared_dict("dict")["tags"]


@use_of("SharedDict", "AsyncSharedDict")
def _(sample, client):
    finished(sample.value.update(last=sample.key))
    assert client.shared_dict("dict")["last"] == sample.key


@use_of("SharedFlag", "AsyncSharedFlag")
def _(sample, client):
    client.shared_flag("flag").clear()
    finished(sample.value.set())
    assert client.shared_flag("flag").is_set()


def finished(result):
    return asyncio.run(result) if inspect.iscoroutine(result) else result


@use_of("DynamoRaySaver")
def _(sample, client):
    config = {"configurable": {"thread_id": sample.key, "checkpoint_ns": ""}}
    sample.value.put(config, checkpoint := empty_checkpoint(), {}, {})
    saver = dynamo_ray.langgraph.DynamoRaySaver(client, prefix="chat")
    assert saver.get(config)["id"] == checkpoint["id"]


@use_of("DynamoRayStore")
def _(sample, client):
    sample.value.put(("users",), sample.key, {"age": 36})
    store = dynamo_ray.langgraph.DynamoRayStore(client, prefix="chat")
    assert store.get(("users",), sample.key).value == {"age": 36}


@use_of("Turn")
def _(sample, client):
    saver = dynamo_ray.langgraph.DynamoRaySaver(client)
    with sample.value, pytest.raises(dynamo_ray.langgraph.ThreadBusyError), saver.turn("t1"):
        pytest.fail("the loaded turn does not hold the thread")


@use_of("Cluster")
def _(sample, client):
    cluster = sample.value
    assert isinstance(cluster, dynamo_ray.Cluster) and cluster.charter is cluster.config
    assert (cluster.name, cluster.data_dir) == ("test", "/data/shop")
    settings = cluster.config.settings
    assert (settings.n, settings.r, settings.partitions) == (3, 2, 8)
    assert (settings.limits.key_bytes, settings.times.timeout_s) == (1024, 2.0)
    assert [(one.name, one.zone) for one in cluster.config.members[:2]] == [
        ("n1", "a"),
        ("n2", "b"),
    ]
    with cluster.connect() as connected:
        connected.put(sample.key, b"milk")
    assert client.get(sample.key).value == b"milk"


@use_of(*(f"codec {name}" for name in ("bytes", "utf8", "json", "msgpack", "arrow", "objects")))
def _(sample):
    name = sample.name.removeprefix("codec ")
    value = {"bytes": b"milk", "utf8": "milk", "arrow": pa.table({"a": [1]})}.get(name, ["milk"])
    assert sample.value.decode(dynamo_ray.codec(name).encode(value)) == value
    assert dynamo_ray.codec(name).decode(sample.value.encode(value)) == value


@use_of("codec cloudpickle")
def _(sample):
    assert sample.value.decode(pickle_of("0.11.0", "name SharedSet")) is dynamo_ray.SharedSet


@use_of("codec int", "codec Cart", "codec Order")
def _(sample):
    codec, kind = sample.value
    cart = {"items": ["milk"], "colour": "red", "size": {"width": 1}, "place": {"shelf": 2}}
    cart |= {"pair": (1, "a"), "counts": {"milk": 1}, "state": "open", "coupon": None}
    objects = dynamo_ray.codec("objects")
    stored = objects.encode(cart if kind.__name__ == "Cart" else {"number": 7, "link": None})
    stored = b"7" if kind is int else stored
    assert type(value := codec.decode(stored)) is kind and codec.encode(value) == stored


@use_of("codec NDArray")
def _(sample):
    assert sample.value.decode(sample.value.encode(numpy.ones(2, "float32"))).tolist() == [1, 1]
    with pytest.raises(dynamo_ray.WrongTypeError):
        sample.value.encode(numpy.ones(2, "int8"))


@use_of("codec Upper")
def _(sample):
    assert (sample.value.encode("milk"), sample.value.decode(b"MILK")) == (b"MILK", "milk")


@use_of("function that uses the package")
def _(sample):
    assert sample.value(None) == dynamo_ray.Sibling(b"milk", 7)


@use_of("modules")
def _(sample):
    assert sample.value[:2] == [dynamo_ray, dynamo_ray.errors]
    assert sample.value[2] in (dynamo_ray.langgraph, None)


@use_of("subclass")
def _(sample):
    assert sample.value.__bases__ == (dynamo_ray.UnavailableError,)


@dataclasses.dataclass
class Sample:
    release: str
    name: str
    value: object
    fields: object
    key: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)


@pytest.mark.parametrize("release", SAMPLES)
def test_stored_classes_and_functions_are_the_present_ones(release):
    names = [name.removeprefix("name ") for name in SAMPLES[release] if name.startswith("name ")]
    assert len(names) > 20
    for name in names:
        assert CODEC.decode(pickle_of(release, f"name {name}")) is PUBLIC[name]


def samples(connect):
    """Return the release and name of the samples that need a cluster, or of the others."""
    return [
        (release, name)
        for release, stored in SAMPLES.items()
        for name in stored
        if not name.startswith(("name ", "graph state")) and (release, name) not in LOST
        if ("client" in inspect.signature(USES[name]).parameters) == connect
    ]


@pytest.mark.parametrize(("release", "name"), samples(connect=False))
def test_stored_object_is_usable(release, name):
    value = CODEC.decode(pickle_of(release, name))
    USES[name](Sample(release, name, value, SAMPLES[release][name]["fields"]))


@pytest.mark.extended
@pytest.mark.parametrize(("release", "name"), samples(connect=True))
def test_stored_client_or_handle_works(client, release, name):
    client.put(key := uuid.uuid4().hex, pickle_of(release, name))
    value = client.with_options(codec="cloudpickle").get(key).value
    with value if isinstance(value, dynamo_ray.Client) else nullcontext():
        USES[name](Sample(release, name, value, None), client)


class Reversing:
    def encrypt(self, data):
        return "reversed", data[::-1]

    def decrypt(self, name, data):
        return data[::-1]


def read_from_thread(client, typed, is_encrypted):
    """Store a serialized value as a channel and a pending write, and return both as they load."""

    class Writer(JsonPlusSerializer):
        def dumps_typed(self, value):
            return typed if value == "stored" else super().dumps_typed(value)

    def saver(serde):
        serde = EncryptedSerializer(Reversing(), serde) if is_encrypted else serde
        return dynamo_ray.langgraph.DynamoRaySaver(client, serde=serde)

    config = {"configurable": {"thread_id": uuid.uuid4().hex, "checkpoint_ns": ""}}
    channels = {"channel_values": {"a": "stored"}, "channel_versions": {"a": 1}}
    written = saver(Writer()).put(config, empty_checkpoint() | channels, {}, {"a": 1})
    saver(Writer()).put_writes(written, [("a", "stored")], "task")
    found = saver(JsonPlusSerializer(pickle_fallback=True)).get_tuple(config)
    return found.checkpoint["channel_values"]["a"], found.pending_writes[0][2]


@pytest.mark.extended
@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("release", [one for one in SAMPLES if "graph state" in SAMPLES[one]])
def test_our_objects_in_a_graphs_state_keep_their_classes(client, release, is_encrypted):
    typed = CODEC.decode(pickle_of(release, "graph state"))
    for status, written, trace in read_from_thread(client, typed, is_encrypted):
        assert type(status) is dynamo_ray.Status and type(status.redis) is dynamo_ray.RedisStatus
        assert not isinstance(status.following, dict) and status.redis.urls[0].startswith("c")
        assert type(written) is dynamo_ray.Written and not written.degraded
        assert type(trace) is dynamo_ray.Trace and trace.operation == "put"
    typed = CODEC.decode(pickle_of(release, "graph state, pickled"))
    for shared in read_from_thread(client, typed, is_encrypted):
        shared.add(item := uuid.uuid4().hex)
        assert item in client.shared_set("set")


@pytest.mark.extended
def test_state_that_only_mentions_a_moved_path_is_unchanged(client):
    path = "dynamo_ray.redis.admin.status"
    state = [path, {(1, path): {path}, 2**63: 0.1}, [path, "RedisStatus", {}], path.encode()]
    serde = JsonPlusSerializer()
    typed = serde.dumps_typed([*state, uuid.uuid4(), dynamo_ray.Written(path.encode())])
    assert read_from_thread(client, typed, False)[0] == serde.loads_typed(typed)


@pytest.mark.extended
def test_every_moved_path_is_needed_by_a_sample(client, monkeypatch):
    names, present_name = set(), unpickling.present_name
    with monkeypatch.context() as patch:
        patch.setattr(unpickling, "present_name", lambda *one: names.add(one) or present_name(*one))
        for release, stored in SAMPLES.items():
            for name in stored:
                if (release, name) not in LOST:
                    CODEC.decode(pickle_of(release, name))
    for row, target in unpickling.MOVED.items():
        with monkeypatch.context() as patch:
            before = {one: present_name(*one) for one in names}
            patch.setitem(unpickling.MOVED, row, row)
            assert any(present_name(*one) != before[one] for one in names), (row, target)


def test_no_moved_path_hides_what_is_defined_there_now():
    for row in unpickling.MOVED:
        path, _, name = f"dynamo_ray.{row}".rstrip(".").partition(":")
        try:
            module = importlib.import_module(path)
        except ModuleNotFoundError:
            continue
        own = [key for key, one in vars(module).items() if getattr(one, "__module__", "") == path]
        assert name not in own if name else not own, row


def test_missing_module_of_the_program_is_reported():
    data = b"\x80\x02ccloudpickle.cloudpickle\nsubimport\nVno_such_shop\n\x85R."
    for decode in pickle.loads, CODEC.decode:
        with pytest.raises(ModuleNotFoundError, match="no_such_shop"):
            decode(data)
