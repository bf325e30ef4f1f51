"""Tests that every call refuses huge numbers, and endless or enormous collections."""

import asyncio
from collections.abc import Iterator, Mapping
from email import message_from_string
from fractions import Fraction
from itertools import count, repeat

import numpy as np
import pytest

import dynamo_ray
from dynamo_ray import BadRequestError, DynamoError, ValueTooLargeError
from dynamo_ray.add_ons.crdt import contents
from dynamo_ray.client import bounds
from tests.client.contract import fresh
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

HUGE = 10**5000
MEMORY = 4000


@pytest.fixture(scope="module")
def where(tmp_path_factory):
    with Threaded(tmp_path_factory.mktemp("huge"), nodes=3) as cluster:
        yield {"address": cluster.address, "token": cluster.cluster.token}


@pytest.fixture(scope="module")
def client(where):
    with dynamo_ray.connect(**where) as connected:
        yield connected


NUMBER_CALLS = {
    "r": lambda c, n: c.get("k", r=n),
    "w": lambda c, n: c.put("k", b"", w=n),
    "timeout_s": lambda c, n: c.get("k", timeout_s=n),
    "ttl_s": lambda c, n: c.put("k", b"", ttl_s=n),
    "strict": lambda c, n: c.get("k", strict=[n]),
    "key": lambda c, n: c.get(n),
    "keys": lambda c, n: c.get_many([n]),
    "contexts": lambda c, n: c.put_many({"k": b""}, contexts={n: b""}),
    "update": lambda c, n: c.update("k", bytes, timeout_s=n),
    "with_options": lambda c, n: c.with_options(r=n),
    "resolver": lambda c, n: c.with_options(resolver=n).get("k"),
    "limit": lambda c, n: list(c.keys(limit=-abs(n))),
    "staleness": lambda c, n: c.staleness(n),
    "exact.add": lambda c, n: c.exact.add("n", n),
    "exact.add_many": lambda c, n: c.exact.add_many({"n": n}),
    "if_version": lambda c, n: c.exact.put("k", b"", if_version=n),
    "if_versions": lambda c, n: c.exact.delete_many(["k"], if_versions={"k": n}),
    "renew": lambda c, n: c.exact.renew("k", n),
    "wait after": lambda c, n: c.exact.wait("k", after=n),
    "wait timeout_s": lambda c, n: c.exact.wait("k", after=0, timeout_s=-abs(n)),
    "shared ttl_s": lambda c, n: c.shared_set("s", ttl_s=n),
    "shared item": lambda c, n: c.shared_set("s").add(n),
    "shared value": lambda c, n: c.shared_dict("d").update(a=n),
    "name": lambda c, n: dynamo_ray.connect(n),
    "address": lambda c, n: dynamo_ray.connect(address=n, token=""),
    "port": lambda c, n: dynamo_ray.connect(address="127.0.0.1:" + "9" * 5000, token=""),
    "transport": lambda c, n: dynamo_ray.connect("carts", transport=n),
}


@pytest.mark.timeout(30)
@pytest.mark.parametrize("call", NUMBER_CALLS.values(), ids=NUMBER_CALLS)
def test_huge_numbers_are_refused_in_a_short_message(client, call):
    for number in (HUGE, -HUGE, 10**4000, Fraction(HUGE, 3)):
        with pytest.raises(DynamoError) as refusal:
            call(client, number)
        assert isinstance(refusal.value, BadRequestError | dynamo_ray.BatchError)
        assert len(str(refusal.value)) < 300


def test_huge_numbers_are_accepted_where_they_mean_no_limit(where):
    for wait_s in (HUGE, -HUGE, float("inf"), float("nan")):
        client, key = dynamo_ray.connect(**where), fresh()
        client.put(key, b"")
        assert len(list(client.keys(key, limit=HUGE))) == 1
        client.close(wait_s)


def endless(make=str) -> Iterator:
    for number in count():
        assert number <= MEMORY, "the input was read beyond the limit"
        yield make(number)


class EndlessMapping(Mapping):
    def __getitem__(self, key):
        return b""

    def __iter__(self):
        return endless()

    def __len__(self):
        return 2**62


COLLECTION_CALLS = {
    "get_many": lambda c: c.get_many(endless()),
    "put_many": lambda c: c.put_many(EndlessMapping()),
    "delete_many": lambda c: c.delete_many(endless()),
    "contexts": lambda c: c.delete_many(["k"], contexts=EndlessMapping()),
    "exact.get_many": lambda c: c.exact.get_many(endless()),
    "exact.put_many": lambda c: c.exact.put_many(EndlessMapping()),
    "exact.delete_many": lambda c: c.exact.delete_many(endless()),
    "exact.renew_many": lambda c: c.exact.renew_many(endless(), 1),
    "exact.add_many": lambda c: c.exact.add_many(EndlessMapping()),
    "if_versions": lambda c: c.exact.delete_many(["k"], if_versions=EndlessMapping()),
    "set.update": lambda c: c.shared_set("s").update(endless()),
    "repeated item": lambda c: c.shared_set("s").update(endless(lambda _: 1)),
    "range": lambda c: c.shared_set("s").update(range(HUGE)),
    "difference": lambda c: c.shared_set("s").difference_update(endless()),
    "intersection": lambda c: c.shared_set("s").intersection_update(endless()),
    "symmetric": lambda c: c.shared_set("s").symmetric_difference_update(endless()),
    "dict.update": lambda c: c.shared_dict("d").update(EndlessMapping()),
    "pairs": lambda c: c.shared_dict("d").update(endless(lambda n: (str(n), n))),
}


@pytest.fixture
def low_limit(monkeypatch):
    monkeypatch.setattr(bounds, "SURE_BYTES", 80)
    monkeypatch.setattr(bounds, "memory_limit", lambda: MEMORY)


@pytest.mark.parametrize("call", COLLECTION_CALLS.values(), ids=COLLECTION_CALLS)
def test_endless_iterators_are_refused_at_the_memory_limit(client, where, low_limit, call):
    async def call_async():
        async with await dynamo_ray.connect_async(**where) as connected:
            await call(connected)

    for run in (lambda: call(client), lambda: asyncio.run(call_async())):
        with pytest.raises(BadRequestError, match="do not fit in"):
            run()


def test_endless_iterators_are_refused_as_set_operands_and_as_addresses(client, low_limit):
    for method in ("union", "symmetric_difference", "difference", "intersection", "isdisjoint"):
        with pytest.raises(BadRequestError, match="do not fit in"):
            getattr(client.shared_set("s"), method)(endless())
    with pytest.raises(BadRequestError, match="do not fit in"):
        dynamo_ray.connect(address=endless(), token="")


def test_iterator_argument_is_refused_once_its_items_exceed_the_memory_limit(client, monkeypatch):
    monkeypatch.setattr(bounds, "memory_limit", lambda: 10**7)
    with pytest.raises(BadRequestError, match="the 10 MB of memory"):
        client.get_many(endless(lambda n: f"{n:0100000}"))
    with pytest.raises(BadRequestError, match="the 10 MB of memory"):
        client.shared_dict("d").update(endless(lambda n: (str(n), bytes(100_000))))


def test_collections_that_are_already_in_memory_are_exempt_from_the_size_limit(client, low_limit):
    keys = list(map(str, range(100)))
    for given in (keys, set(keys), dict.fromkeys(keys).keys()):
        assert len(client.get_many(given)) == 100
    assert len(client.get_many(np.array(keys[:10], object))) == 10


def test_put_many_reads_a_mapping_through_its_items_method(client):
    class Encoding(dict):
        def items(self):
            return ((key, value.upper()) for key, value in super().items())

    client.put_many(Encoding({(key := fresh()): b"value"}))
    assert client.get(key).value == b"VALUE"


def test_crdt_map_updated_from_a_mapping_with_repeated_keys_matches_the_builtin_dict(client):
    headers, fields = message_from_string("a: first\na: last\n"), client.shared_dict(fresh())
    fields.update(headers)
    assert fields.read() == dict(headers) == {"a": "first"}


def test_long_iterator_is_accepted_if_it_fits_in_memory(client):
    many, items = 5_100_000, client.shared_set(fresh())
    assert list(client.get_many(repeat("k", many))) == ["k"]
    items.update(repeat(1, many))
    items.difference_update(repeat(bytes(2**20), 1000))
    assert items.issuperset(repeat(1, many))


def test_duplicate_keys_from_an_iterator_count_only_once_toward_the_memory_limit(
    monkeypatch,
):
    monkeypatch.setattr(bounds, "memory_limit", lambda: 20 * 10**6)
    keys = list(map(str, range(100_000)))
    assert list(bounds.read_distinct(iter(keys[:50_000] * 4), bounds.KEY_BYTES)) == keys[:50_000]
    with pytest.raises(BadRequestError, match="do not fit in"):
        bounds.read_distinct(iter(keys), bounds.KEY_BYTES)


def test_shared_set_and_dict_refuse_an_endless_iterator_at_their_item_limit(client, monkeypatch):
    monkeypatch.setattr(contents, "BLOCK", 100)
    with pytest.raises(BadRequestError, match="can add at most"):
        client.shared_set("s").update(endless())
    with pytest.raises(BadRequestError, match="can add at most"):
        client.shared_dict("d").update(endless(lambda n: (str(n), n)))


def test_isdisjoint_stops_reading_an_endless_iterator_at_the_first_common_item(client):
    items, numbers = client.shared_set(fresh()), count()
    items.add(3)
    assert not items.isdisjoint(range(HUGE)) and not items.isdisjoint(numbers)
    assert next(numbers) == 4


def test_memory_limit_for_arguments_respects_ulimit(monkeypatch):
    monkeypatch.setattr(bounds.resource, "getrlimit", lambda _: (12345, -1))
    assert bounds.memory_limit() == 12345


def test_memory_error_while_reading_an_argument_refuses_the_call(client):
    with pytest.raises(BadRequestError, match="pass them in batches"):
        client.get_many(endless(lambda n: bytes(2**60 if n == 50 else n)))


def test_value_whose_shared_references_serialize_to_a_huge_size_is_refused(client):
    value = ["x" * 100]
    for _ in range(20):
        value = [value, {"again": value}]
    with pytest.raises(ValueTooLargeError, match="more than the limit of 1,048,576 bytes"):
        client.shared_dict("d").update(a=value)
