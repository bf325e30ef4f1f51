"""Tests of shared values in datasets, and of how reads compact their siblings."""

from __future__ import annotations

import pyarrow as pa
import pytest

from dynamo_ray import CONCURRENT, ConflictError, last_write_wins, shared_contents
from dynamo_ray.add_ons.crdt.encoding import decode
from dynamo_ray.client.bulk_write import WriteOptions
from dynamo_ray.cluster.connecting import ConnectArguments
from dynamo_ray.cluster.connecting.by_address import client_at
from dynamo_ray.cluster.dataset_reading import ReadSpec, tables
from dynamo_ray.cluster.dataset_writing import WriteSpec, write_tables
from dynamo_ray.core.settings import Settings
from tests.add_ons.crdt.samples import UNREADABLE, uncompacted_set
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

SMALL = {"nodes": 3, "coordinators": 1, "settings": Settings(partitions=4)}
CART = frozenset({"bread", "milk", "tea"})
CONTENTS = {b"cart": CART, b"user": {"name": "Ada", "tags": {1, "a"}}, b"flag": True}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Threaded(tmp_path_factory.mktemp("datasets"), **SMALL) as threaded:
        yield threaded


@pytest.fixture(scope="module")
def client(cluster):
    with client_at(cluster.address, cluster.cluster.token, w=3) as client:
        uncompacted_set(client, "good/cart")
        client.shared_dict("good/user").update(name="Ada", tags={1, "a"})
        client.shared_flag("good/flag").set()
        client.put("good/plain", b"7")
        yield client


def way(cluster):
    return ConnectArguments(address=",".join(cluster.address), token=cluster.cluster.token)


def rows_of(cluster, prefix, siblings="error", codec=None):
    found = tables(ReadSpec(way(cluster), siblings, codec, prefix.encode()), range(4))
    rows = [row for table in found for row in table.to_pylist()]
    return [(row["key"][len(prefix) :], row["value"]) for row in rows]


def write(cluster, prefix, rows):
    table = pa.Table.from_pylist([{"k": prefix.encode() + key, "v": one} for key, one in rows])
    tally = write_tables(WriteSpec(way(cluster), ("k", "v"), None, WriteOptions(w=3)), [table])
    assert (tally.objects, tally.refused) == (len(rows), 0)


@pytest.mark.parametrize("codec", [None, "bytes"])
@pytest.mark.parametrize("siblings", ["error", "list", last_write_wins])
def test_crdt_is_read_into_a_dataset_as_one_encoded_value(cluster, client, siblings, codec):
    rows = rows_of(cluster, "good/", siblings, codec)
    if siblings == "list":
        rows = [(key, value) for key, (value,) in rows]
    assert len(rows) == 4
    assert {key: shared_contents(value) for key, value in rows} == CONTENTS | {b"plain": None}


@pytest.mark.parametrize("codec, plain", [("json", 7), ("utf8", "7"), ("msgpack", ord("7"))])
def test_dataset_read_with_a_codec_decodes_both_crdts_and_plain_values(
    cluster, client, codec, plain
):
    wanted = CONTENTS | {b"plain": plain}
    assert dict(rows_of(cluster, "good/", codec=codec)) == wanted
    assert dict(rows_of(cluster, "good/", "list", codec)) == {k: [v] for k, v in wanted.items()}


def test_crdts_copied_through_a_dataset_can_be_read_and_changed(cluster, client, tmp_path):
    rows = rows_of(cluster, "good/")
    client.shared_set("copy/cart").add("overwritten")
    with (
        Threaded(tmp_path, **SMALL) as other,
        client_at(other.address, other.cluster.token) as elsewhere,
    ):
        for target, user, prefix in [(cluster, client, "copy/"), (other, elsewhere, "good/")]:
            write(target, prefix, rows)
            cart = user.shared_set(prefix + "cart")
            cart.add("eggs")
            cart.discard("milk")
            assert cart.read() == {"bread", "eggs", "tea"}
            assert user.shared_dict(prefix + "user").read() == CONTENTS[b"user"]
    assert client.shared_set("good/cart").read() == CART


def test_exported_crdt_contains_no_clock_metadata_of_its_source_key(cluster, client):
    client.shared_set("compacted").update("ab")
    client.shared_set("compacted").discard("a")
    [stored] = client.get("compacted").values
    [(_, row)] = rows_of(cluster, "compacted")
    assert decode(stored).clock_writers and not decode(row).clock_writers


@pytest.mark.parametrize("bad", UNREADABLE)
def test_undecodable_crdt_is_read_into_a_dataset_as_raw_bytes_and_can_be_copied(
    cluster, client, bad
):
    uncompacted_set(client, f"{bad}/several")
    client.put(f"{bad}/several", UNREADABLE[bad], CONCURRENT)
    client.put(f"{bad}/one", UNREADABLE[bad])
    stored = client.get(f"{bad}/several").values
    wanted = sorted([(b"one", UNREADABLE[bad]), *((b"several", one) for one in stored)])
    for codec in (None, "json"):
        for siblings in ("error", last_write_wins):
            assert sorted(rows_of(cluster, f"{bad}/", siblings, codec)) == wanted
        listed = dict(rows_of(cluster, f"{bad}/", "list", codec))
        assert listed == {b"one": [UNREADABLE[bad]], b"several": list(stored)}

    rows = [(b"", one) for one in stored if one != UNREADABLE[bad]]
    write(cluster, f"copied/{bad}", rows)
    write(cluster, f"copied/{bad}", [(b"", UNREADABLE[bad])])  # as if by another task
    assert set(client.get(f"copied/{bad}").values) == set(stored)


def test_conflict_resolver_sees_a_crdt_and_a_concurrent_plain_value_as_two_siblings(
    cluster, client
):
    client.put("mixed", b"plain")
    client.shared_set("mixed").add("a")
    client.shared_set("mixed").add("b")

    def first(siblings):
        assert [one.value for one in siblings[1:]] == [b"plain"]
        return siblings[0].value

    assert shared_contents(client.get("mixed").resolved(first)) == {"a", "b"}
    assert rows_of(cluster, "mixed", first, "json") == [(b"", {"a", "b"})]
    for read in (lambda: client.get("mixed").value, lambda: rows_of(cluster, "mixed")):
        with pytest.raises(ConflictError) as conflict:
            read()
        assert len(conflict.value.siblings) == 2


def test_repr_of_a_crdt_read_result_shows_one_value_instead_of_its_siblings(client):
    assert repr(client.get("good/cart")) == "Found(shared value)"
